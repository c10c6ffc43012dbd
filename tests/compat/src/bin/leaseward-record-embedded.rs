//! Records a scheduled backup of an embedded node, for `tests/compat/record`. The only argument is an empty directory.
//!
//! It writes `backup.lwb`, the access token `worker.token`, and the fencing token of a held lease in `fencing-token`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward::{Backups, BoxError, Cluster, Role};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let out = PathBuf::from(std::env::args_os().nth(1).ok_or("usage: leaseward-record-embedded DIRECTORY")?);
    let data = out.join("node");
    let node = Cluster::builder().node("a").data_dir(&data).listen(([127, 0, 0, 1], 0).into()).init_tls();

    // Only a library can store a timer without a command.
    let cluster = node.backups(Backups::default().every(Duration::from_secs(1))).start().await?;
    let timer = cluster.timer("invoices").cron("0 3 1 1 *").time_zone("Asia/Tokyo").retries(2);
    let _handler = timer.spawn(|_| async { Ok(()) }).await?;
    cluster.kv().put("/key", "precious").await?;
    cluster.publish("app")?.file("limits.toml", "max = 10").await?;
    fs::write(out.join("worker.token"), cluster.create_access_token("worker", [Role::Holder("jobs/".into())]).await?)?;
    let lease = cluster.lease("jobs/nightly")?.acquire().await?;
    fs::write(out.join("fencing-token"), lease.token().to_string())?;

    // The next backup may have begun before the last write, so take the one after it.
    let backups = data.join("backups");
    let mut newest = newest_backup(&backups);
    for _ in 0..2 {
        let before = newest.clone();
        while newest == before {
            tokio::time::sleep(Duration::from_millis(100)).await;
            newest = newest_backup(&backups);
        }
    }
    fs::copy(newest.ok_or("the backups are gone")?, out.join("backup.lwb"))?;
    cluster.shutdown().await;
    Ok(fs::remove_dir_all(data)?)
}

fn newest_backup(dir: &Path) -> Option<PathBuf> {
    let files = fs::read_dir(dir).ok()?.filter_map(|entry| Some(entry.ok()?.path()));
    files.filter(|file| file.extension().is_some_and(|extension| extension == "lwb")).max()
}
