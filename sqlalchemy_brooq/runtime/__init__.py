"""The state behind a `Queue`: its handlers and lifespans, and starting and stopping its worker."""
