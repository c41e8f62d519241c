# The command `zkcoord` in a container:
#
#   docker build --tag zkcoord .
#   docker run --rm --init --env ZKCOORD_HOSTS=zk1:2181 zkcoord locks
#
# It has the drivers for Redis, PostgreSQL and MySQL, so $ZKCOORD_HOSTS may also be the URL of one of those.
# Here $ZKCOORD_HOSTS must name servers as the container sees them: 127.0.0.1 is the container itself.

FROM python:3.15-slim AS build
RUN python -m venv /opt/zkcoord
COPY . /source
RUN /opt/zkcoord/bin/pip install --no-cache-dir '/source[metrics,redis,sql]' 'psycopg[binary]' 'pymysql[rsa]'

FROM python:3.15-slim
COPY --from=build /opt/zkcoord /opt/zkcoord
ENV PATH=/opt/zkcoord/bin:$PATH
# The user nobody. Kubernetes' runAsNonRoot accepts only a number.
USER 65534:65534
ENTRYPOINT ["zkcoord"]
