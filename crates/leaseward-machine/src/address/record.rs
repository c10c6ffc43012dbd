//! On-disk records of claimed addresses and their routes, for the next agent to find.
//!
//! Invariant: a record is written before its address is added and deleted after the address is removed. A reboot clears
//! both the directory and the addresses.

use std::fmt;
use std::fs::{self, DirBuilder};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use leaseward_state::name::ServerName;
use leaseward_state::server::{FloatingRoute, is_link_local};
use leaseward_state::token::FencingToken;
use serde::{Deserialize, Serialize};

use super::error::{AddressError, failed};
use crate::files;
use crate::os::stall;

const SUFFIX: &str = "address";
const ROUTES_SUFFIX: &str = "routes";

/// What distinguishes a floating address from this machine's others.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AddressId {
    pub(super) ip: IpAddr,
    /// The interface of a link-local address.
    pub(super) zone: Option<String>,
}

impl AddressId {
    pub(super) fn new(ip: IpAddr, interface: &str) -> Self {
        Self { ip, zone: is_link_local(ip).then(|| interface.to_owned()) }
    }
}

impl fmt::Display for AddressId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.ip)?;
        self.zone.iter().try_for_each(|zone| write!(f, "%{zone}"))
    }
}

/// A route as it was sent to the kernel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InstalledRoute {
    pub(super) route: FloatingRoute,
    /// The interface's index.
    pub(super) interface: u32,
}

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

impl Record {
    pub(super) fn id(&self) -> AddressId {
        AddressId::new(self.ip, &self.interface)
    }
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
        written.and_then(|()| files::write(&self.path(&record.id()), record)).map_err(failed("record an address"))
    }

    pub(super) fn get(&self, id: &AddressId) -> Option<Record> {
        files::read(&self.path(id)).ok()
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
                Ok(record) => {
                    // An agent of release 0.1.2 names the record of a link-local address without its interface.
                    if path != self.path(&record.id()) {
                        fs::rename(&path, self.path(&record.id())).map_err(failed("rename an address record"))?;
                    }
                    records.push(record);
                }
                // Another server's release has deleted it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => tracing::warn!(path = %path.display(), %error, "cannot read an address record"),
            }
        }
        records.sort_by_key(Record::id);
        Ok(records)
    }

    pub(super) fn remove(&self, id: &AddressId) -> Result<(), AddressError> {
        match stall::remove_file(self.path(id)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("delete an address record")(error)),
            _ => Ok(()),
        }
    }

    /// Fails if the address is still recorded for this server, or its record cannot be read.
    pub(super) fn check_absent(&self, id: &AddressId, server: &ServerName) -> Result<(), AddressError> {
        let path = self.path(id);
        let error = match files::read::<Record>(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Ok(record) if record.server != *server => return Ok(()),
            Ok(_) => io::Error::other("the address is still claimed"),
            Err(error) => error,
        };
        Err(failed(format!("confirm the release of {id} (record {})", path.display()))(error))
    }

    /// Returns a server's recorded routes; none if the record cannot be read.
    pub(super) fn routes(&self, server: &ServerName) -> Vec<InstalledRoute> {
        files::read(&self.routes_path(server)).unwrap_or_default()
    }

    pub(super) fn write_routes(&self, server: &ServerName, routes: &[InstalledRoute]) -> io::Result<()> {
        let path = self.routes_path(server);
        if routes.is_empty() { stall::remove_file(path) } else { files::write(&path, &routes) }
    }

    /// Returns the servers that have recorded routes.
    pub(super) fn routed_servers(&self) -> Vec<ServerName> {
        let paths = fs::read_dir(&self.dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let records = paths.filter(|path| path.extension().is_some_and(|extension| extension == ROUTES_SUFFIX));
        records.filter_map(|path| path.file_stem()?.to_str()?.parse().ok()).collect()
    }

    fn routes_path(&self, server: &ServerName) -> PathBuf {
        self.dir.join(format!("{server}.{ROUTES_SUFFIX}"))
    }

    fn path(&self, id: &AddressId) -> PathBuf {
        self.dir.join(format!("{id}.{SUFFIX}"))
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
        records.remove(&v4.id()).unwrap();
        records.remove(&v4.id()).unwrap();
        assert_eq!((records.get(&v4.id()), records.get(&v6.id())), (None, Some(v6)));

        let link_local = record("fe80::1");
        files::write(&dir.path().join("addresses/fe80::1.address"), &link_local).unwrap();
        assert_eq!(records.list().unwrap().last(), Some(&link_local));
        assert_eq!(records.get(&link_local.id()), Some(link_local));
    }
}
