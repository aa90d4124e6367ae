# Build it from the repository's root, which has the Python package.
ARG PYTHON=python:3.13-slim
FROM $PYTHON
COPY clients/python /tmp/package
RUN ["python", "-m", "pip", "install", "--no-cache-dir", "/tmp/package", "fastapi", "uvicorn"]
COPY examples/sidecars/app.py /srv/
WORKDIR /srv
