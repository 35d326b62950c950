"""The parts of `magicid submit`: `inputs.py` uploads local files, and `job_server.py` starts and follows the job."""
