//! PostgreSQL connection strings in both of libpq's forms, `.pgpass` files, the address cache and certificate names.

use leaseward_postgres::{fuzz_connection_string, fuzz_host_names, fuzz_pgpass};

const SEEDS: &[&str] = &[
    "postgresql://u:p%2F+@w@a,[::1]:6,c:7/d",
    "jdbc:postgresql://h/d?user=u&password=p&ssl=true",
    "postgres:///d?host=/run/pg&user=u%40x&port=6",
    "postgres://u@h/d?target_session_attrs=primary&sslrootcert=/a&connect_timeout=3",
    r"host=a,b port = 6 user=u password='p \'w' sslmode=require ssl_min_protocol_version=TLSv1.3",
    "hostaddr=127.0.0.1 user=u requiressl=1 keepalives_idle=7 keepalives_count=0",
    "# comment\nother:*:*:*:no\nh:5432:*:u:p\\:w\\\\\n",
    "db 192.0.2.1 2001:db8::1\nother \n",
    "*.example.org db.Example.org",
];

pub(crate) fn run(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    fuzz_connection_string(&text) | fuzz_pgpass(&text) | fuzz_host_names(&text)
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    SEEDS.iter().copied().map(Vec::from).collect()
}
