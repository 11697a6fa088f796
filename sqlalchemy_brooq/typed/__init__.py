"""Typed payloads: converts objects of the application's classes to JSON values, and JSON values to such objects.

The modules here know nothing of jobs, handlers or SQL. pydantic and msgspec are used only for classes that were made
with them, and are never imported: such a class can exist only if its library is loaded already.
"""
