//! Tests mounts inside a set's directory and its sibling trees.

use super::*;
use crate::fs::mounts::testing::Mount;

fn ignoring(applier: &mut Applier) {
    applier.keep(Patterns::new(&["data".to_owned()]).unwrap(), None);
}

/// Mounts something at `relative` of the machine, with a file in it.
fn mounted(machine: &Machine, relative: &str) -> Option<(Mount, PathBuf)> {
    let file = machine.temp.path().join(relative).join("deep/precious");
    let mount = Mount::at(&machine.temp.path().join(relative))?;
    fs::create_dir(file.parent().unwrap()).unwrap();
    fs::write(&file, "precious").unwrap();
    Some((mount, file))
}

#[test]
fn tree_with_a_mount_is_not_switched() {
    let machine = Machine::new();
    let mut applier = machine.open();
    ignoring(&mut applier);
    install(&mut applier, 1, &Published::new(&[("a", "1")])).unwrap();
    let v2 = Published::new(&[("a", "2")]);
    let at = machine.path("data");
    let Some((mount, file)) = mounted(&machine, "etc/app/data") else { return };
    let error = install(&mut applier, 2, &v2).unwrap_err();
    assert!(error.code() == "LW0805" && error.is_retryable(), "{error}");
    assert!(error.to_string().starts_with(at.canonicalize().unwrap().to_str().unwrap()), "{error}");
    assert_eq!(
        (fs::read_to_string(&file).unwrap().as_str(), machine.siblings().as_slice()),
        ("precious", &["app".to_owned()][..])
    );
    drop(mount);
    install(&mut applier, 2, &v2).unwrap();
    // A mount that appears after staging blocks the switch too.
    applier.stage(3, &Published::new(&[]).manifest, &mut |_| panic!("it has no files")).unwrap();
    let Some((mount, file)) = mounted(&machine, "etc/app/data") else { return };
    assert_eq!(applier.switch().unwrap_err().code(), "LW0805");
    assert_eq!(
        (fs::read_to_string(&file).unwrap().as_str(), fs::read_to_string(machine.path("a")).unwrap().as_str()),
        ("precious", "2")
    );
    assert_eq!(applier.live().unwrap().version, 2);
    drop(mount);
    install(&mut applier, 3, &Published::new(&[])).unwrap();
}

#[test]
fn mount_in_an_old_tree_survives_its_removal() {
    for name in ["prev", "gone", "next"] {
        let machine = Machine::new();
        let mut applier = machine.open();
        install(&mut applier, 1, &Published::new(&[("a", "1")])).unwrap();
        install(&mut applier, 2, &Published::new(&[("a", "2")])).unwrap();
        drop(applier);
        let Some((mount, file)) = mounted(&machine, &format!("etc/.app.leaseward-{name}/data")) else { return };
        let outcome = Applier::open(&machine.dirs)
            .and_then(|mut applier| install(&mut applier, 3, &Published::new(&[("a", "3")])));
        assert_eq!(outcome.unwrap_err().code(), "LW0805", "{name}");
        assert_eq!(fs::read_to_string(&file).unwrap(), "precious", "{name}");
        assert_eq!(fs::read_to_string(machine.path("a")).unwrap(), "2", "{name}");
        let parent = Dir::open(&machine.temp.path().join("etc")).unwrap();
        assert_eq!(parent.remove_tree(format!(".app.leaseward-{name}")).unwrap_err().code(), "LW0805", "{name}");
        assert_eq!(fs::read_to_string(&file).unwrap(), "precious", "{name}");
        drop(mount);
        install(&mut machine.open(), 3, &Published::new(&[("a", "3")])).unwrap();
    }
}

#[test]
fn temporary_mount_over_the_tree_leaves_it_managed() {
    for is_reopened in [false, true] {
        let (machine, v2) = (Machine::new(), Published::new(&[("a", "2")]));
        let mut applier = machine.open();
        install(&mut applier, 1, &Published::new(&[("a", "1")])).unwrap();
        let Some((mount, file)) = mounted(&machine, "etc/app") else { return };
        if is_reopened {
            drop(applier);
            applier = machine.open();
        }
        assert_eq!(install(&mut applier, 2, &v2).unwrap_err().code(), "LW0805");
        assert_eq!(fs::read_to_string(file).unwrap(), "precious");
        drop(mount);
        install(&mut applier, 2, &v2).unwrap();
        assert_eq!(fs::read_to_string(machine.path("a")).unwrap(), "2");
    }
}
