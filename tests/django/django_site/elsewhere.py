from .tasks import api


@api.task
def outside():
    return "found"
