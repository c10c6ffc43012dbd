# The directories of the database programs under test. The users `postgres` and `redis` must be able to read them.
# shellcheck shell=bash disable=SC2034
versions=(
    "TEST_PGBIN=${TEST_PGBIN:=$(printf '%s\n' /usr/lib/postgresql/*/bin/initdb | sort -V | sed -n '$s|/initdb$||p')}"
    "TEST_REDIS_BIN=${TEST_REDIS_BIN:=/usr/bin}"
    # The targets of the upgrades: micromamba create -p /opt/current -c conda-forge postgresql redis-server
    "TEST_NEW_PGBIN=${TEST_NEW_PGBIN:=/opt/current/bin}"
    "TEST_NEW_REDIS_BIN=${TEST_NEW_REDIS_BIN:=/opt/current/bin}"
)
