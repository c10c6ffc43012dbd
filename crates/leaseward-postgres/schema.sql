-- The tables of one Leaseward cluster, schema version 1. Running this again changes nothing.
--
-- The nodes' role needs USAGE on the schema, and SELECT, INSERT, UPDATE and DELETE on its tables.
-- Do not edit the rows: the nodes stop until `leaseward leasing recover`.

CREATE SCHEMA IF NOT EXISTS "leaseward";

-- One row. Every write of the cluster is conditional on it.
CREATE TABLE IF NOT EXISTS "leaseward".head (
    single          boolean PRIMARY KEY DEFAULT true CHECK (single),
    version         bigint NOT NULL,
    cluster         text   NOT NULL,
    -- Where and by which transaction the row was written. A promotion or a restored dump changes these.
    timeline        text   NOT NULL,
    written_in      oid    NOT NULL,
    written_by      xid    NOT NULL,
    -- Why the cluster is stopped, if it is.
    halted          text,
    term            bigint NOT NULL,
    leader          bigint NOT NULL,
    -- Grows while the leader is alive.
    beat            bigint NOT NULL,
    first_index     bigint NOT NULL,
    last_index      bigint NOT NULL,
    -- The last entry whose commit a leader has seen acknowledged.
    confirmed_index bigint NOT NULL,
    snapshot_index  bigint NOT NULL,
    snapshot_pieces bigint NOT NULL,
    -- The size of the log after the snapshot.
    log_bytes       bigint NOT NULL
);

CREATE TABLE IF NOT EXISTS "leaseward".log (
    log_index bigint PRIMARY KEY,
    term      bigint NOT NULL,
    leader    bigint NOT NULL,
    entry     bytea  NOT NULL
);

CREATE TABLE IF NOT EXISTS "leaseward".snapshot (
    cluster   text   NOT NULL,
    log_index bigint NOT NULL,
    piece     bigint NOT NULL,
    bytes     bytea  NOT NULL,
    PRIMARY KEY (cluster, log_index, piece)
);

-- Config content. A blob is named by its hash, so it stays valid across a recovery.
CREATE TABLE IF NOT EXISTS "leaseward".blob (
    digest bytea PRIMARY KEY CHECK (length(digest) = 32),
    -- The transaction in which a leader found the blob unused. A publish that needs the blob clears this.
    mark   bigint,
    frame  bytea NOT NULL
);
