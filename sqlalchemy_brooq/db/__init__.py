"""Database access: engines, connections, the schema check and all SQL statements."""
