//! Block devices for the machines, whose own `/dev` has none.

use leaseward_test_support::system_command;

use super::machines::Machines;

/// An empty loop device. Once it is dropped, the kernel removes it with its last mount.
#[derive(Debug)]
pub struct LoopDevice(String);

impl LoopDevice {
    /// Creates a device of a size such as `256M`, and adds it to the `/dev` of these machines. Its contents are in the
    /// sparse file `image` of the shared directory.
    ///
    /// # Panics
    /// If no loop device is available.
    pub fn attach(site: &Machines, image: &str, size: &str, machines: &[&str]) -> Self {
        site.run("client", &format!("truncate -s {size} {image}")).expect("space for a disk");
        let image = site.dir.path().join(image);
        let output = system_command("losetup").args(["-f", "--show"]).arg(image).output().expect("losetup");
        let path = String::from_utf8_lossy(&output.stdout);
        let name = path.trim().strip_prefix("/dev/").expect("a free loop device");
        let device = Self(name.to_owned());

        for machine in machines {
            site.run(machine, &format!("mknod /dev/{name} b $(tr : ' ' </sys/block/{name}/dev)")).expect("a node");
        }
        device
    }

    /// Returns its name in `/dev`.
    pub fn name(&self) -> &str {
        &self.0
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        system_command("losetup").args(["-d", &format!("/dev/{}", self.0)]).status().ok();
    }
}
