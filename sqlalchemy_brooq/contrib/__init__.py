"""Integrations with Flask, FastAPI and Sentry. They use only public names, so you can copy and adapt them."""
