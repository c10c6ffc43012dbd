//! On-disk records of claimed addresses, for the next agent to find.
//!
//! Invariant: a record is written before its address is added and deleted after the address is removed. A reboot clears
//! both the directory and the addresses.

use std::fs::{self, DirBuilder};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use leaseward_state::name::ServerName;
use leaseward_state::token::FencingToken;
use serde::{Deserialize, Serialize};

use super::error::{AddressError, failed};
use crate::files;
use crate::os::stall;

const SUFFIX: &str = "address";

/// One claimed address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) ip: IpAddr,
    pub(super) interface: String,
    pub(super) server: ServerName,
    pub(super) token: FencingToken,
    pub(super) tickle: bool,
    pub(super) network_fence: bool,
}

/// The directory of the records.
#[derive(Debug)]
pub(super) struct Records {
    dir: PathBuf,
}

impl Records {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir }
    }

    pub(super) fn write(&self, record: &Record) -> Result<(), AddressError> {
        let written = stall::may_block(|| DirBuilder::new().recursive(true).mode(0o700).create(&self.dir));
        written.and_then(|()| files::write(&self.path(record.ip), record)).map_err(failed("record an address"))
    }

    pub(super) fn get(&self, ip: IpAddr) -> Option<Record> {
        files::read(&self.path(ip)).ok()
    }

    /// Returns all records, sorted by address. An unreadable record is logged and skipped.
    pub(super) fn list(&self) -> Result<Vec<Record>, AddressError> {
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(failed("list the recorded addresses"))?,
        };
        let mut records = Vec::new();
        for entry in entries {
            let path = entry.map_err(failed("list the recorded addresses"))?.path();
            if path.extension().is_none_or(|extension| extension != SUFFIX) {
                continue;
            }
            match files::read::<Record>(&path) {
                Ok(record) => records.push(record),
                Err(error) => tracing::warn!(path = %path.display(), %error, "cannot read an address record"),
            }
        }
        records.sort_by_key(|record| record.ip);
        Ok(records)
    }

    pub(super) fn remove(&self, ip: IpAddr) -> Result<(), AddressError> {
        match stall::remove_file(self.path(ip)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("delete an address record")(error)),
            _ => Ok(()),
        }
    }

    /// Fails if the address is still recorded for this server, or its record cannot be read.
    pub(super) fn check_absent(&self, ip: IpAddr, server: &ServerName) -> Result<(), AddressError> {
        let path = self.path(ip);
        let error = match files::read::<Record>(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Ok(record) if record.server != *server => return Ok(()),
            Ok(_) => io::Error::other("the address is still claimed"),
            Err(error) => error,
        };
        Err(failed(format!("confirm the release of {ip} (record {})", path.display()))(error))
    }

    fn path(&self, ip: IpAddr) -> PathBuf {
        self.dir.join(format!("{ip}.{SUFFIX}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_written_listed_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::new(dir.path().join("addresses"));
        assert_eq!(records.list().unwrap(), []);
        let record = |ip: &str| Record {
            ip: ip.parse().unwrap(),
            interface: "eth0".to_owned(),
            server: ServerName::new("pay-1").unwrap(),
            token: FencingToken(7),
            tickle: true,
            network_fence: false,
        };
        let (v4, v6) = (record("10.9.0.100"), record("fd09::100"));
        records.write(&v6).unwrap();
        records.write(&v4).unwrap();
        fs::write(dir.path().join("addresses/10.9.0.101.address"), "{").unwrap();
        assert_eq!(records.list().unwrap(), [v4.clone(), v6.clone()]);
        records.remove(v4.ip).unwrap();
        records.remove(v4.ip).unwrap();
        assert_eq!((records.get(v4.ip), records.get(v6.ip)), (None, Some(v6)));
    }
}
