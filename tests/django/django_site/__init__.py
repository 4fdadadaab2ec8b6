"""A Django app. test_django.py runs it in other processes, because Django's settings are global."""
