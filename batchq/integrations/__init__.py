"""Support for the libraries that applications use, with one module per library.

The queue calls `middleware`, `transactions` and `exits`, and each library's functions around a fork. A library is left
alone unless the application has imported it.
"""
