"""The interface of stores, and the limiters and sequences that every store implements."""
