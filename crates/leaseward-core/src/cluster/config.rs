//! The methods of [`Cluster`] that publish, watch and sync config files.

#[cfg(feature = "server")]
use std::path::PathBuf;

use serde::de::DeserializeOwned;

#[allow(unused_imports, reason = "for doc links, which `leaseward` inlines from a build without `cfg(doc)`")]
use crate::Error;
use crate::{Cluster, ConfigWatch, PublishRequest, Result, SetName};
#[cfg(feature = "server")]
use crate::{SyncRequest, host};

impl Cluster {
    /// Builds a request to publish a version of the config set `set`.
    ///
    /// # Errors
    /// [`Error::Name`] if `set` is not a valid set name.
    pub fn publish(&self, set: &str) -> Result<PublishRequest> {
        Ok(PublishRequest::new(&self.client, SetName::new(set)?, self.name.clone()))
    }

    /// Loads `file` from the config set `set`, parses it as `T`, and watches it for changes. The extension selects the
    /// format: `.toml` or `.json`.
    ///
    /// The program appears in `leaseward config monitor`. The initial version counts as applied unless the program
    /// rejects it.
    ///
    /// If the current version lacks a file that parses, the watch rejects it, as a running one would, and starts from
    /// the newest retained version that has one. `leaseward status` lists the rejection as a problem.
    ///
    /// Programs get the file as published, without overlays. During a rollout they stay on the previous version. A pin
    /// of all members applies to them; a pin of one machine does not.
    ///
    /// ```no_run
    /// # #[derive(Debug, serde::Deserialize)] struct Limits { max: u32 }
    /// # fn apply(_: &Limits) -> Result<(), String> { Ok(()) }
    /// # async fn program() -> leaseward::Result<()> {
    /// let cluster = leaseward::Cluster::connect("127.0.0.1:7421,127.0.0.1:7423,127.0.0.1:7425").await?;
    /// let mut limits = cluster.config::<Limits>("app", "limits.toml").await?;
    /// let mut new = limits.current().clone();
    /// loop {
    ///     let reported = match apply(&new.value) {
    ///         Ok(()) => limits.applied(new.version).await,         // green in the sync monitor
    ///         Err(why) => limits.rejected(new.version, why).await, // red, with this text
    ///     };
    ///     reported.ok(); // during an outage, the report is retried in the background
    ///     new = limits.changed().await?; // only versions that parse arrive here
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no retained version is usable, [`Error::Config`] with:
    /// - `LW0101` if the path is invalid or the extension is unsupported.
    /// - `LW0404` if the set or file does not exist, or no version has finished rolling out.
    /// - `LW0808` if the file exceeds 4 MiB.
    /// - `LW0814` if the set uses templates or a key.
    /// - `LW0815` if the file does not parse or is not a regular file.
    ///
    /// A version rejected this way shows in the monitor for 10 s, and stays in the event history.
    ///
    /// [`Error::Name`] for an invalid set name. [`Error::Unavailable`], [`Error::Unknown`] or [`Error::Failed`] if the
    /// cluster cannot supply the file.
    ///
    /// # Cancel safety
    /// Cancel safe: no watch is started.
    pub async fn config<T: DeserializeOwned>(&self, set: &str, file: &str) -> Result<ConfigWatch<T>> {
        ConfigWatch::start(&self.client, &self.name, set, file).await
    }

    /// Builds a request to keep the config set `set` in the directory `target`. `state_dir` holds the sync's records:
    /// keep it across restarts, outside `target`, and use one for each sync.
    ///
    /// The program gets the same versions as with [`Cluster::config`]. The policy's `check`, `reload`, `owner` and
    /// `drain` do not apply; for those, run the [agent](Cluster::agent).
    ///
    /// # Errors
    /// [`Error::Name`] if `set` is not a valid set name.
    #[cfg(feature = "server")]
    pub fn sync(&self, set: &str, target: impl Into<PathBuf>, state_dir: impl Into<PathBuf>) -> Result<SyncRequest> {
        Ok(SyncRequest::new(&self.client, set, target.into(), state_dir.into(), host::renderer())?.name(&self.name))
    }
}
