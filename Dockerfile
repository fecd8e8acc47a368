# An image that runs `trioraft serve` as an unprivileged user: see docs/deployment.md.
FROM python:3.13-slim AS build
WORKDIR /source
COPY pyproject.toml README.md LICENSE-APACHE LICENSE-MIT _trioraft_pytest.py ./
COPY requirements/constraints.txt ./
COPY trioraft trioraft
RUN python -m venv /opt/trioraft
RUN /opt/trioraft/bin/pip install --no-cache-dir --constraint constraints.txt '.[zstd]'

FROM python:3.13-slim
COPY --from=build /opt/trioraft /opt/trioraft
RUN useradd --uid 10001 --user-group --no-create-home trioraft \
    && install --directory --owner trioraft --group trioraft /data /app
ENV PATH=/opt/trioraft/bin:$PATH
# `objects` are imported from here. Add yours in a derived image: COPY shop.py /app/
WORKDIR /app
# Numeric, so that Kubernetes can verify `runAsNonRoot`.
USER 10001:10001
VOLUME /data
EXPOSE 5001 8001
ENTRYPOINT ["trioraft"]
CMD ["serve", "/etc/trioraft/node.toml"]
