"""The JSON documents of the API, and their conversion to and from the scheduler's model.

Start reading at `JobBody` in `job_schema.py` for requests. `documents.py` defines the responses, and `render.py`
builds them.
"""
