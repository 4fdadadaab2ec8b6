"""The store operations in SQL, shared by the spool and the memory store. Nothing here touches files."""
