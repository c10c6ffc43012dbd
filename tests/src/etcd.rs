//! A gRPC client of the etcd API, and Debian's etcd to compare Leaseward with.

mod grpc;
mod real;

pub use leaseward_etcd::messages as pb;

pub use self::grpc::{Client, Status, Stream};
pub use self::real::Etcd;
