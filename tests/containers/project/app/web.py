"""A web server on which `POST /HANDLER/NAME/NUMBER` enqueues a job."""

from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

from batchq import BatchqError

from . import tasks


async def submit(request):
    handler, name, number = request.path_params.values()
    try:
        job = await getattr(tasks, handler).aenqueue(name, number)
    except BatchqError as error:
        return JSONResponse({"error": str(error)}, 503)
    return JSONResponse({"spooled": job.spooled}, 202)


web = Starlette(routes=[Route("/{handler}/{name}/{number:float}", submit, methods=["POST"])])
