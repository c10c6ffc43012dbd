//! What an agent reads from its machine: packets, kernel tables, environment files, probes, shims and SSH output.

use leaseward_cli::fuzzing::route_table;
use leaseward_core::internal::fuzzing::{
    readiness_text, {self as ssh},
};
use leaseward_machine::fuzzing as machine;
use leaseward_raft_proto::net::socket_owner;
use leaseward_state::service::Position;

pub(crate) fn run(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let accepted = [
        machine::packets(bytes),
        machine::kernel_tables(bytes),
        machine::shim_messages(bytes),
        machine::environment_file(&text),
        machine::probe_text(&text),
        machine::subnet_text(&text),
        machine::shim_arguments(&text),
        machine::guard_updates(bytes),
        machine::doctor_files(&text),
        readiness_text(&text),
        route_table(&text),
        ssh::tunnel_banner(bytes),
        ssh::tunnel_frames(bytes),
        ssh::control_response(bytes),
        socket_owner(&text, ([127, 0, 0, 1], 80).into(), ([127, 0, 0, 1], 81).into()).is_some(),
        Position::parse(&text).is_some(),
    ];
    accepted.contains(&true)
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let texts = [
        "0: 0100007F:0050 0000000000000000FFFF00000100007F:0051 01 0:0 0:0 0 1000 0 4711\n",
        "36 35 8:1 / /mnt/a\\040b rw,noatime shared:1 - ext4 /dev/sda1 rw\n",
        "0: 010200C0:1F90 0000000000000000FFFF0000020200C0:C350 01",
        "7 (a) b) S 1 7 7 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 4711 0",
        "0::/system.slice\n",
        r#"{"stop":{"token":7,"grace_ms":100}}"#,
        r#"{"failed":{"why":"exec","exec_errno":2}}"#,
        "# comment\nexport A=\"b\\\"c\"\r\nD='e f'\nG=h\\\ni\n",
        "http://[2001:db8::1]:80/ready",
        "HTTP/1.1 200 OK",
        "192.0.2.0/24",
        "2001:db8::/32",
        "Welcome\n-----LEASEWARD STREAM 1-----\n",
        "\x06\0\0\0\x01\x07\0\0\0\x02\x09\0\0\0\x02\x07\0\0\0data\x05\0\0\0\x03\x07\0\0\0",
        "-----LEASEWARD BEGIN n-----\nboot\nRUNNING:Y:N\n-----LEASEWARD END n 0-----\n",
        "3 4711\n",
        "\x06\0\0\0\x01\x07\0\0\0\0\x06\0\0\0\x02\x07\0\0\0a\x05\0\0\0\x06\0\0\0\0\x09\0\0\0\x05\x07\0\0\0\x01\0\0\0",
        "GET /readyz?set=app HTTP/1.1\r\n",
        "sl\n0: 010200C0:1F90 020200C0:C350 08\n",
        "eth0\t00000000\t010200C0\n",
        "State:\tZ\nPid:\t7\nPPid:\t1\nNSpid:\t7\t2\nThreads:\t2\n",
        "# disks\nUUID=1 /srv ext4 defaults 0 2\n/dev/sdb /mnt xfs ro,noauto\n",
        "#!/usr/bin/env python3\n",
        concat!("{}\n", r#"{"tree":{"leader":{"pid":7,"started":1},"mark":"m"},"ends":9}"#, "\n{"),
        "--keep-descriptors --unfenced -- app -- --unfenced",
    ];
    texts.into_iter().map(Vec::from).chain(machine::packet_seeds()).collect()
}
