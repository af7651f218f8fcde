#!/bin/sh -e
# An integration test as teams write them. It first moves its image to $REGISTRY, and then pulls it
# by its digest.
docker load --input postgres.tar
docker tag postgres "$REGISTRY/postgres:15"
docker push "$REGISTRY/postgres:15"
image=$(docker inspect --format '{{index .RepoDigests 0}}' "$REGISTRY/postgres:15")
docker rmi postgres "$REGISTRY/postgres:15"
serve='initdb --no-sync -A trust /data && echo host all all all trust >>/data/pg_hba.conf &&
  exec postgres -h "*" -k /tmp -D /data'

python3 - "$image" "$serve" <<'END'
import socket, struct, sys
from testcontainers.core.container import DockerContainer
from testcontainers.core.wait_strategies import LogMessageWaitStrategy

database = DockerContainer(sys.argv[1], user="999:999").with_command(["sh", "-c", sys.argv[2]])
database.with_exposed_ports(5432).waiting_for(LogMessageWaitStrategy("ready to accept"))
with database:
    address = database.get_container_host_ip(), database.get_exposed_port(5432)
    connection = socket.create_connection(address)
    connection.sendall(struct.pack("!ii", 8, 80877103))  # asks whether it has TLS
    assert connection.recv(1) == b"N"
    answer = database.exec(["psql", "-h", "/tmp", "-Atc", "select 6 * 7"])
    print("from Testcontainers:", answer.output.decode())
END

mkdir project
cd project
echo "$serve" >serve
cat >Dockerfile <<END
FROM $image
COPY serve /
RUN echo "select 'from Compose: ' || 6 * 7" >/query
USER 999:999
END
cat >compose.yaml <<END
services:
  database:
    build: .
    command: sh /serve
    init: true
    ulimits: {memlock: -1, nofile: 1048576}
    healthcheck: {test: psql -h localhost -f /query, interval: 2s, retries: 300}
  client:
    build: .
    command: psql -h database -At -f /query
    depends_on: {database: {condition: service_healthy}}
END
docker compose run --rm --no-TTY client
docker compose down --timeout 0

# A container reaches the host's network too.
docker run --rm "$image" bash -ec "exec 3<>/dev/tcp/169.254.2.2/${REGISTRY#*:}
  printf 'GET /v2/ HTTP/1.0\n\n' >&3; cat <&3" | grep '200 OK'
