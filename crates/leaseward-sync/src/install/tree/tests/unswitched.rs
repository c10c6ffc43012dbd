//! Tests an unmanaged directory that equals a version whose switch did not happen.

use rustix::io::Errno;

use super::*;
use crate::fs::dir::failing;

const FILES: &[(&str, &str)] = &[("a", "1")];

#[test]
fn failed_first_switch_applies_nothing_until_the_cause_is_removed() {
    // The directory lacks the placeholder, so it must be exchanged.
    let (v1, v2) = (Published::new(&[("a", "1"), ("pid", "")]), Published::new(&[("a", "2")]));
    for (errno, cause) in [(Errno::XDEV, "overlayfs"), (Errno::BUSY, "mount point"), (Errno::PERM, "owner")] {
        let machine = Machine::new();
        let contents = || ["a", "log"].map(|name| fs::read_to_string(machine.path(name)).unwrap());
        write(&machine.dirs.target, FILES);
        write(&machine.dirs.target, &[("log", "kept")]);
        let mut applier = machine.open();
        applier.keep(Patterns::new(&["log".to_owned(), "pid".to_owned()]).unwrap(), None);
        failing::EXCHANGE.set(Some(errno));
        let error = install(&mut applier, 1, &v1).unwrap_err();
        failing::EXCHANGE.set(None);
        let text = error.to_string();
        assert!(error.is_repairable() && text.contains(cause) && text.contains("layout=files"), "{text}");
        assert_eq!(applier.live(), None, "{errno}");
        assert_eq!(contents(), ["1", "kept"]);
        assert_eq!(machine.siblings(), ["app"]);
        install(&mut applier, 1, &v1).unwrap();
        install(&mut applier, 2, &v2).unwrap();
        assert_eq!(contents(), ["2", "kept"]);
    }
}

#[test]
fn interrupted_recovery_does_not_make_a_staged_version_live() {
    let v1 = Published::new(FILES);
    for fatal in 1_usize.. {
        let machine = Machine::new();
        write(&machine.dirs.target, FILES);
        machine.open().stage(1, &v1.manifest, &mut |digest| v1.read_chunk(digest)).unwrap();
        let mut step = 0;
        let hook = move |_| {
            step += 1;
            step != fatal
        };
        let was_killed = matches!(machine.open_with(hook), Err(Error::Killed));
        assert_eq!(machine.open().live(), None, "step {fatal}");
        if !was_killed {
            break;
        }
    }
}
