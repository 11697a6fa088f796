"""Listings, statistics, bulk actions and checks, shared by the CLI and the dashboard."""
