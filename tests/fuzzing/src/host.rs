//! What an agent reads from its machine: packets, kernel tables, environment files, probes, shims and SSH output.

use leaseward_core::internal::fuzzing as ssh;
use leaseward_node::internal::fuzzing as node;
use leaseward_state::internal::Position;

pub(crate) fn run(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let accepted = [
        node::packets(bytes),
        node::kernel_tables(bytes),
        node::shim_messages(bytes),
        node::environment_file(&text),
        node::probe_text(&text),
        node::subnet_text(&text),
        ssh::tunnel_banner(bytes),
        ssh::tunnel_frames(bytes),
        ssh::control_response(bytes),
        Position::parse(&text).is_some(),
    ];
    accepted.contains(&true)
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let texts = [
        "36 35 8:1 / /mnt/a\\040b rw,noatime shared:1 - ext4 /dev/sda1 rw\n",
        "0: 010200C0:1F90 0000000000000000FFFF0000020200C0:C350 01",
        "7 (a) b) S 1 7 7 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 4711 0",
        "cgroup2 /sys/fs/cgroup cgroup2 rw 0 0\n0::/system.slice\n",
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
    ];
    texts.into_iter().map(Vec::from).chain(node::packet_seeds()).collect()
}
