"""What third-party libraries need around a fork and at exit. Each is left alone unless the app has imported it."""
