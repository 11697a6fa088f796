"""An example shop, and the demo that runs it."""
