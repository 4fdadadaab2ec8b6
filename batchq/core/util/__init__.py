"""Small helpers that know nothing about jobs: text, JSON, time, files, forks and the functions that an app passes."""
