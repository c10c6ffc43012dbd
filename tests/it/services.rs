//! How servers are started, checked and stopped: daemons, OCF agents and the process environment.

mod daemons;
mod environment;
mod ocf;
mod stops;

use std::path::Path;

use leaseward_test_support::left_out;
use leaseward_tests::site::Site;

/// Gives up at the first failure.
const ONE_TRY: &str = "restart = { in_place = 0, cluster = 1 }";

/// Returns a cluster of one machine, or `None` if one of these programs is missing.
async fn site_with(programs: &[&str]) -> Option<Site> {
    if let Some(missing) = programs.iter().find(|program| !Path::new(program).exists()) {
        left_out!("{missing} is not installed");
        return None;
    }
    Some(site().await)
}

async fn site() -> Site {
    let mut site = Site::new();
    site.init("").await;
    site
}

/// Writes a file, with `@/` standing for the site's directory.
fn write(site: &Site, name: &str, text: &str) {
    std::fs::write(site.path(name), text.replace("@/", &site.path("").display().to_string())).expect("written");
}

/// Applies the spec of a server that runs in the site's directory, and waits until it runs.
#[track_caller]
fn apply(site: &Site, name: &str, spec: &str) {
    write(site, &format!("{name}.toml"), &format!("cwd = '@/'\n{spec}"));
    site.works(&format!("leaseward server apply -f {name}.toml"));
}

/// Applies a spec, and waits for an event of the server that contains `text`.
async fn apply_until(site: &Site, name: &str, spec: &str, text: &str) {
    write(site, &format!("{name}.toml"), &format!("cwd = '@/'\n{spec}"));
    site.works(&format!("leaseward --no-wait server apply -f {name}.toml"));
    event(site, name, text).await;
}

async fn event(site: &Site, name: &str, text: &str) {
    site.until(&format!("leaseward events --for server/{name} | tee /dev/stderr | grep -F '{text}'")).await;
}
