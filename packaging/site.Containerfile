# The image of compose.yaml: the sample site with Marmot inside. Build it in the repository's root directory.
FROM docker.io/library/python:3.13-slim
RUN groupadd --gid 65532 marmot \
  && useradd --no-log-init --uid 65532 --gid 65532 --create-home marmot \
  && install --directory --owner=65532 --group=65532 --mode=700 /data /cluster
COPY --chmod=755 dist/marmot /usr/local/bin/marmot
COPY examples/tracker.py /app/tracker.py
USER 65532:65532
WORKDIR /data
VOLUME /data
# Unlike `status --check`, the probe passes without a broker, so containers that run the other brokers can depend on it.
HEALTHCHECK --interval=10s --timeout=20s --start-period=2m CMD ["marmot", "status", "/data/app.db", "--probe", "readiness"]
CMD ["marmot", "serve", "/data/app.db", "--files", "/data/uploads", "--", "python3", "/app/tracker.py", "/data/app.db", "3000"]
