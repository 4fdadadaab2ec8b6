"""Readers that turn a file or stream into rows. They know nothing about jobs or stores."""
