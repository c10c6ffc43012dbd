//! Completes a settings file from the flags of `init` and `join`, and keeps its existing values and comments.

use std::fs::{self};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use leaseward_core::internal::read_id;
use leaseward_os::{Durability, Replacement};
use leaseward_raft::replica::restore::check_finished;
use leaseward_raft::storage::identity::{Identity, IdentityError};
use leaseward_raft::tls::tokens::Secret;
use leaseward_state::Code;
use toml_edit::{DocumentMut, Value};

use crate::args::SetupArguments;
use crate::commands::import::keepalived_addresses;
use crate::output::diagnostic::Diagnostic;
use crate::settings::agent::own_address;
use crate::settings::{Role, Settings};

const KEEPALIVED_CONF: &str = "/etc/keepalived/keepalived.conf";

/// A settings file with unsaved changes.
pub(super) struct SettingsFile {
    path: PathBuf,
    saved: Option<String>,
    document: DocumentMut,
    /// Private files that the settings name, and that are saved with them.
    secrets: Vec<(PathBuf, Secret)>,
    /// Whether an agent has run with the saved file, so that its defaults are in use too.
    pub(super) is_in_use: bool,
}

impl SettingsFile {
    /// Reads the file, if it exists, and adds the flags.
    pub(super) fn open(arguments: &SetupArguments) -> Result<Self, Diagnostic> {
        let path = arguments.config.clone();
        let saved = match leaseward_os::read_text(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            other => Some(other.map_err(|error| failed("read", &path, &error))?),
        };
        let text = saved.as_deref().unwrap_or_default();
        let settings = Settings::decode(text, &path.display().to_string())?;
        let document = text.parse().map_err(|error| Diagnostic::new(Code::BadValue, format!("{error}")))?;
        let is_in_use = saved.is_some() && stored_cluster_id(&settings)?.is_some();
        let mut file = Self { path, saved, document, secrets: Vec::new(), is_in_use };
        let ttl = arguments.lease_ttl.map(|ttl| leaseward_http::model::Duration::from(ttl).to_string());
        for (section, key, value) in [
            ("node", "name", arguments.name.clone()),
            ("node", "listen", arguments.listen.map(|address| address.to_string())),
            ("node", "advertise", arguments.advertise.clone()),
            ("node", "data", arguments.data.as_deref().map(absolute).transpose()?),
            ("timing", "lease_ttl", ttl),
        ] {
            value.map_or(Ok(()), |value| file.require(section, key, &value))?;
        }
        Ok(file)
    }

    /// Sets a value from a flag. Fails if that contradicts the file.
    pub(super) fn require(&mut self, section: &str, key: &str, value: &str) -> Result<(), Diagnostic> {
        let (is_fixed, document, before) =
            (self.is_in_use || self.has(section, key), self.document.clone(), self.draft()?);
        self.set(section, key, value);
        if !is_fixed {
            return Ok(());
        }
        if self.draft()? != before {
            let message =
                format!("{} is already set up with another {section}.{key} than {value:?}", self.path.display());
            let fix = format!("leave out the flag, or stop the agent and set {section}.{key} in that file");
            return Err(Diagnostic::new(Code::AlreadyExists, message).hint(fix));
        }
        self.document = document;
        Ok(())
    }

    pub(super) fn has(&self, section: &str, key: &str) -> bool {
        self.document.get(section).is_some_and(|section| section.get(key).is_some())
    }

    pub(super) fn set(&mut self, section: &str, key: &str, value: impl Into<Value>) {
        self.document.entry(section).or_insert_with(toml_edit::table)[key] = toml_edit::value(value);
    }

    /// Stores a secret in the file that `leasing.KEY` names: by default beside the settings, with this extension.
    pub(super) fn set_secret(&mut self, key: &str, extension: &str, secret: Secret) -> Result<(), Diagnostic> {
        self.set_default("leasing", key, absolute(&self.path.with_extension(extension))?);
        self.secrets.extend(self.document["leasing"][key].as_str().map(|path| (path.into(), secret)));
        Ok(())
    }

    fn set_default(&mut self, section: &str, key: &str, value: impl Into<Value>) {
        if !self.has(section, key) {
            self.set(section, key, value);
        }
    }

    /// Fills in what a new machine needs. It advertises the address from which it reaches `peer`.
    pub(super) fn complete(&mut self, peer: Option<&str>) -> Result<(), Diagnostic> {
        if self.is_in_use {
            return Ok(());
        }
        let draft = self.draft()?;
        // The certificate has the name, so it must not follow the host name.
        self.set_default("node", "name", &draft.node.name);
        self.set_default("tls", "dir", absolute(&draft.tls_files().dir)?);
        self.add_addresses(peer)
    }

    /// Fills in the addresses that the machine's role needs.
    pub(super) fn add_addresses(&mut self, peer: Option<&str>) -> Result<(), Diagnostic> {
        let draft = self.draft()?;
        if !self.has("node", "listen") || draft.node.listen.ip().is_unspecified() {
            // The kernel may choose a floating address as the source, and nothing but keepalived's file marks it as one.
            let detect = || own_address(peer, &keepalived_addresses(Path::new(KEEPALIVED_CONF)));
            let host = draft.node.advertise.clone().or_else(|| detect().map(|ip| ip.to_string()));
            let host = host.ok_or_else(|| {
                Diagnostic::new(Code::BadValue, "cannot detect this machine's address")
                    .hint("--advertise HOST      the name or address at which other machines reach this one")
            })?;
            if draft.node.role != Role::Member {
                self.set_default("node", "listen", if host.contains(':') { "[::]:7420" } else { "0.0.0.0:7420" });
            }
            self.set_default("node", "advertise", host);
        }
        let socket = absolute(&draft.node.data.join("agent.sock"))?;
        if draft.node.role != Role::Member && draft.socket().is_none() {
            self.set_default("node", "socket", socket);
        }
        Ok(())
    }

    /// Returns the settings so far, without checking that they fit together.
    pub(super) fn draft(&self) -> Result<Settings, Diagnostic> {
        Settings::decode(&self.document.to_string(), &self.path.display().to_string())
    }

    /// Returns the settings, if they are valid and could be saved.
    pub(super) fn settings(&self) -> Result<Settings, Diagnostic> {
        let path = PathBuf::from(absolute(&self.path)?);
        if let Some(dir) = path.ancestors().skip(1).find(|dir| dir.exists()).filter(|_| self.has_changes()) {
            rustix::fs::access(dir.join("."), rustix::fs::Access::WRITE_OK)
                .map_err(|error| failed("write", &path, &error.into()))?;
        }
        Settings::parse(&self.document.to_string(), &self.path.display().to_string())
    }

    fn has_changes(&self) -> bool {
        self.saved.as_ref().map(|text| text.replace("\r\n", "\n")) != Some(self.document.to_string())
    }

    /// Replaces the file atomically, if it has changed.
    pub(super) fn save(&self) -> Result<(), Diagnostic> {
        for (path, secret) in &self.secrets {
            save_secret(path, secret).map_err(|error| failed("write", path, &error))?;
        }
        let write = || {
            let path = fs::canonicalize(&self.path).or_else(|_| std::path::absolute(&self.path))?;
            fs::create_dir_all(path.parent().unwrap_or(&path))?;
            let mut new = Replacement::new(&path, Durability::Durable);
            if let Ok(old) = fs::metadata(&path) {
                new = new.mode(old.permissions().mode());
            }
            new.write(self.document.to_string().as_bytes())
        };
        if self.has_changes() { write().map_err(|error| failed("write", &self.path, &error)) } else { Ok(()) }
    }
}

fn save_secret(path: &Path, secret: &Secret) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    Replacement::new(path, Durability::Durable).mode(0o600).write(format!("{}\n", secret.0).as_bytes())
}

/// Returns the ID of the cluster whose data this machine has.
pub(super) fn stored_cluster_id(settings: &Settings) -> Result<Option<u128>, Diagnostic> {
    let data = &settings.node.data;
    check_finished(data).map_err(|error| Diagnostic::new(error.code(), error.to_string()))?;
    let node = match Identity::read(data) {
        // `join` replaces such a node.
        Err(IdentityError::Damaged { .. }) => None,
        node => node.map_err(|error| Diagnostic::new(error.code(), error.to_string()))?,
    };
    Ok(node.map(|node| node.cluster).or_else(|| read_id(&settings.agent_dir().join("cluster"))))
}

fn failed(verb: &str, path: &Path, error: &io::Error) -> Diagnostic {
    Diagnostic::new(Code::LocalFile, format!("cannot {verb} {}: {error}", path.display()))
        .hint("run as root, or choose other paths with --config and --data")
}

pub(super) fn absolute(path: &Path) -> Result<String, Diagnostic> {
    let text = std::path::absolute(path).ok().and_then(|path| path.into_os_string().into_string().ok());
    text.ok_or_else(|| Diagnostic::new(Code::BadValue, format!("{} is not a valid UTF-8 path", path.display())))
}
