# The FlareDB images. The build context is the unpacked tarball of `make dist`; `make image` runs both steps.
# A plain build gives the standard image, and `--target redis` the one that replaces an image of Redis or Valkey.
#
# BASE needs a POSIX shell with the core utilities, and a glibc and libstdc++ at least as new as those of the machine
# that built the binaries.
ARG BASE=debian:stable-slim
FROM ${BASE} AS with-certificates

# Backups to S3 and imports over TLS need the public CAs, which the Debian and Ubuntu images lack.
RUN if [ ! -s /etc/ssl/certs/ca-certificates.crt ] && command -v apt-get >/dev/null; then \
      apt-get update \
      && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends ca-certificates \
      && rm -rf /var/lib/apt/lists/*; \
    fi

# ---- flaredb:redis ----------------------------------------------------------------------------------------------

FROM with-certificates AS redis

# The Redis and Valkey images both use id 999, under their own names.
# A new named volume takes the mode of /data, which lets a container with any other user write to it.
RUN for name in redis valkey; do \
      echo "$name:x:999:999::/data:/usr/sbin/nologin" >>/etc/passwd && echo "$name:x:999:" >>/etc/group || exit; \
    done \
    && mkdir -p /data /run/valkey /usr/local/bin \
    && chown 999:999 /data /run/valkey \
    && chmod 1777 /data

# Health checks call the client by either name. Older releases of Debian and Ubuntu have only Redis's.
RUN client() { command -v valkey-cli || command -v redis-cli; }; \
    if ! client && command -v apt-get >/dev/null; then \
      apt-get update \
      && if apt-cache show valkey-tools >/dev/null 2>&1; then package=valkey-tools; else package=redis-tools; fi \
      && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends "$package" \
      && rm -rf /var/lib/apt/lists/* || exit; \
    fi; \
    path=$(client) && command -v find && command -v setpriv \
      || { echo 'the base image needs find, setpriv, and one of apt-get, valkey-cli and redis-cli' >&2; exit 1; }; \
    for name in redis-cli valkey-cli; do [ -e "/usr/local/bin/$name" ] || ln -s "$path" "/usr/local/bin/$name" || exit; done

COPY LICENSE-APACHE LICENSE-MIT third-party-licences.gz /usr/local/share/doc/flaredb/
COPY bin/rdb-server bin/flaredb deploy/container/docker-entrypoint.sh deploy/container/redis-server /usr/local/bin/
# Also fails the build if the base image's libraries are too old.
RUN ln -s redis-server /usr/local/bin/valkey-server && rdb-server --version && flaredb --version

# Directives override it. The data directory is the one that `dir ./` gives, so it does not depend on the port.
ENV FLAREDB_STORE__DATA_DIR=flaredb-data
WORKDIR /data
VOLUME /data
EXPOSE 6379
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["redis-server"]

ARG VERSION
LABEL org.opencontainers.image.title="FlareDB" \
      org.opencontainers.image.description="A key-value store that replaces a container of Redis or Valkey" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"

# ---- the standard image, which must be the last stage -----------------------------------------------------------

FROM with-certificates

# A new named volume takes the owner of the directory on which it is mounted.
RUN echo 'flaredb:x:10001:10001::/var/lib/flaredb:/usr/sbin/nologin' >>/etc/passwd \
    && echo 'flaredb:x:10001:' >>/etc/group \
    && mkdir -p /var/lib/flaredb /etc/flaredb \
    && chown 10001:10001 /var/lib/flaredb /etc/flaredb

COPY LICENSE-APACHE LICENSE-MIT third-party-licences.gz /usr/local/share/doc/flaredb/
COPY deploy/container/flaredb.toml /usr/local/etc/
COPY bin/rdb-server bin/flaredb deploy/container/flaredb-secrets /usr/local/bin/

USER 10001:10001
# Fails the build if the base image's libraries are too old.
RUN rdb-server --version && flaredb --version

# The defaults are in a file, so that flags, variables and another file can all override them.
ENV FLAREDB_CONFIG=/usr/local/etc/flaredb.toml
WORKDIR /var/lib/flaredb
VOLUME /var/lib/flaredb
# gRPC, HTTP and the Redis protocol.
EXPOSE 50051 50061 6379
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s CMD flaredb ready --timeout 4s || exit 1
ENTRYPOINT ["rdb-server"]

ARG VERSION
LABEL org.opencontainers.image.title="FlareDB" \
      org.opencontainers.image.description="A distributed key-value store" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
