//! The stored forms of a [`Hook`]: its settings are pairs of words before its command, in a fixed order.
//!
//! | Hook of | Prefixes |
//! |---|---|
//! | A server | `/usr/bin/env LEASEWARD_SUCCESS_CODES=0,7`, `/dev/null/user NAME` |
//! | A config set | `/dev/null/user NAME`, `/dev/null/server NAME`, `/dev/null/signal SIGHUP`, `/dev/null/restart true` |
//!
//! Invariants:
//! - A prefix that is malformed, repeated or out of order belongs to the command. A path below `/dev/null` cannot be
//!   executed, so such a hook fails instead of running as the wrong user.
//! - By itself, a `Hook` is written as a server's. `set_spec.rs` writes a set's.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::spelling::Spelling;
use super::stored_as::stored_as;
use crate::server::Hook;

const ENV: &str = "/usr/bin/env";
const SUCCESS_CODES: &str = "LEASEWARD_SUCCESS_CODES=";
const USER: &str = "/dev/null/user";
const SERVER: &str = "/dev/null/server";
const SIGNAL: &str = "/dev/null/signal";
const RESTART: &str = "/dev/null/restart";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename = "Hook")]
pub(super) struct StoredHook {
    pub(super) command: Vec<String>,
    pub(super) timeout_ms: u64,
}

/// What a hook belongs to, which decides its prefixes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HookOf {
    Server,
    Set,
}

impl HookOf {
    fn read(self, mut words: &[String], timeout_ms: u64) -> Hook {
        let (rest, mut hook) = (&mut words, Hook { timeout_ms, ..Hook::default() });
        if self == Self::Server {
            hook.success_codes = take(rest, ENV, |assignment| {
                assignment.strip_prefix(SUCCESS_CODES)?.split_terminator(',').map(parse).collect()
            });
        }
        hook.user = take(rest, USER, parse);
        if self == Self::Set {
            hook.server = take(rest, SERVER, parse);
            hook.signal = take(rest, SIGNAL, parse);
            hook.restart = take(rest, RESTART, parse).unwrap_or(false);
        }
        Hook { command: words.to_vec(), ..hook }
    }

    fn write(self, hook: &Hook) -> Vec<String> {
        let list = |codes: &Vec<u8>| codes.iter().map(u8::to_string).collect::<Vec<_>>().join(",");
        let user = (USER, hook.user.clone());
        let settings = match self {
            Self::Server => {
                vec![(ENV, hook.success_codes.as_ref().map(|codes| format!("{SUCCESS_CODES}{}", list(codes)))), user]
            }
            Self::Set => vec![
                user,
                (SERVER, hook.server.as_ref().map(ToString::to_string)),
                (SIGNAL, hook.signal.as_ref().map(ToString::to_string)),
                (RESTART, hook.restart.then(|| true.to_string())),
            ],
        };
        let prefixes = settings.into_iter().filter_map(|(key, value)| Some([key.to_owned(), value?]));
        prefixes.flatten().chain(hook.command.iter().cloned()).collect()
    }

    fn reads_as(self, words: &[String], hook: &Hook) -> bool {
        Hook { spelling: hook.spelling.clone(), ..self.read(words, hook.timeout_ms) } == *hook
    }

    pub(super) fn lift(self, stored: StoredHook) -> Hook {
        let hook = self.read(&stored.command, stored.timeout_ms);
        Hook { spelling: Spelling::of(stored.command, &self.write(&hook)), ..hook }
    }

    pub(super) fn lower(self, hook: &Hook) -> StoredHook {
        let command = hook.spelling.words(|words| self.reads_as(words, hook)).unwrap_or_else(|| self.write(hook));
        StoredHook { command, timeout_ms: hook.timeout_ms }
    }

    /// Refuses a hook that would be read back as another. `key` names it in its spec.
    pub(super) fn check(self, key: &str, hook: &Hook) -> Result<(), String> {
        if self.reads_as(&self.lower(hook).command, hook) {
            return Ok(());
        }
        Err(match self {
            Self::Server if hook.server.is_some() || hook.signal.is_some() || hook.restart => {
                format!("`{key}` takes no `server`, `signal` or `restart`: only the `reload` of a config set does")
            }
            Self::Set if hook.success_codes.is_some() => {
                format!("`{key}` takes no `success_codes`: the hook of a config set succeeds only with 0")
            }
            _ => reserved_start(key, &hook.command),
        })
    }
}

/// Describes a command that begins like a prefix.
pub(super) fn reserved_start(key: &str, command: &[String]) -> String {
    let start = command[..command.len().min(2)].join(" ");
    format!("`{key}.command` cannot begin with `{start}`, which Leaseward reserves: name the program first")
}

/// Removes a leading key and its value, unless the value cannot be read.
fn take<T>(words: &mut &[String], key: &str, read: impl FnOnce(&str) -> Option<T>) -> Option<T> {
    let [first, value, rest @ ..] = *words else { return None };
    let value = read(value).filter(|_| first == key)?;
    *words = rest;
    Some(value)
}

fn parse<T: FromStr>(word: &str) -> Option<T> {
    word.parse().ok()
}

fn lift(stored: StoredHook) -> Hook {
    HookOf::Server.lift(stored)
}

fn lower(hook: &Hook) -> StoredHook {
    HookOf::Server.lower(hook)
}

stored_as!(Hook => StoredHook);

impl Hook {
    /// Returns the bytes of text that a server's hook stores, which count against the limit of its spec.
    pub(crate) fn stored_len(&self) -> usize {
        lower(self).command.iter().map(String::len).sum()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    const BOTH: [HookOf; 2] = [HookOf::Server, HookOf::Set];

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    /// Generates commands from prefixes that are valid, unusual, malformed or cut short, in any order and number.
    pub(in crate::format) fn look_alike() -> impl Strategy<Value = Vec<String>> {
        let codes = ["", "0", "0,7", "0,", "+7", "007", "0,,7", "256", "x"];
        let values = [
            (USER, &["www", "", USER][..]),
            (SERVER, &["web", "Not_a/name"][..]),
            (SIGNAL, &["SIGHUP", "hup", "SIGNOPE"][..]),
            (RESTART, &["true", "false", "yes"][..]),
            (ENV, &["LEASEWARD_CHECK_CONTEXT=host", "LEASEWARD_CHECK_CONTEXT=server", "LEASEWARD_CHECK_CONTEXT="][..]),
        ];
        let mut pieces: Vec<_> = codes.iter().map(|codes| words(&format!("{ENV} {SUCCESS_CODES}{codes}"))).collect();
        for (key, values) in values {
            pieces.extend(values.iter().map(|value| words(&format!("{key} {value}"))).chain([words(key)]));
        }
        let piece = prop_oneof![5 => prop::sample::select(pieces), 1 => prop::collection::vec(".{0,4}", 1..3)];
        prop::collection::vec(piece, 0..6).prop_map(|pieces| pieces.concat())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn stored_hook_round_trips(command in look_alike(), timeout_ms: u64) {
            let stored = StoredHook { command, timeout_ms };
            for owner in BOTH {
                let hook = owner.lift(stored.clone());
                prop_assert_eq!(&owner.lower(&hook), &stored);
                prop_assert_eq!(owner.check("hook", &hook), Ok(()));
            }
        }

        #[test]
        fn command_stays_text_or_is_refused(command in look_alike(), [has_user, has_codes, has_server] in any::<[bool; 3]>()) {
            let hook = Hook {
                user: has_user.then(|| "app".to_owned()),
                success_codes: has_codes.then(|| vec![0, 7]),
                server: "db".parse().ok().filter(|_| has_server),
                ..Hook::new(command, 1)
            };
            for owner in BOTH {
                prop_assert_eq!(owner.check("hook", &hook).is_ok(), owner.lift(owner.lower(&hook)) == hook);
            }
        }

        /// `apply` lists the default codes in a hook that has none.
        #[test]
        fn listing_codes_only_adds_their_prefix(command in look_alike()) {
            let hook = lift(StoredHook { command: command.clone(), timeout_ms: 1 });
            if hook.success_codes.is_none() {
                let listed = Hook { success_codes: Some(vec![0]), ..hook };
                let stored = lower(&listed);
                prop_assert_eq!(&stored.command, &[words("/usr/bin/env LEASEWARD_SUCCESS_CODES=0"), command].concat());
                prop_assert_eq!(lift(stored), listed);
            }
        }
    }

    #[test]
    fn released_prefixes_keep_their_meaning() {
        let id = || Hook::new(words("id"), 1);
        let www = || Hook { user: Some("www".into()), ..id() };
        let web = || Hook { server: "web".parse().ok(), ..Hook::new(Vec::new(), 1) };
        for (owner, line, hook) in [
            (HookOf::Server, "/usr/bin/env A=1 id", Hook::new(words("/usr/bin/env A=1 id"), 1)),
            (HookOf::Server, "/usr/bin/env LEASEWARD_SUCCESS_CODES= id", Hook { success_codes: Some(vec![]), ..id() }),
            (
                HookOf::Server,
                "/usr/bin/env LEASEWARD_SUCCESS_CODES=0,7 /dev/null/user www id",
                Hook { success_codes: Some(vec![0, 7]), ..www() },
            ),
            (HookOf::Set, "/dev/null/user www /dev/null/server web id", Hook { server: web().server, ..www() }),
            (HookOf::Set, "/dev/null/server web /dev/null/signal SIGHUP", Hook { signal: "HUP".parse().ok(), ..web() }),
            (HookOf::Set, "/dev/null/server web /dev/null/restart true", Hook { restart: true, ..web() }),
        ] {
            assert_eq!(owner.lift(StoredHook { command: words(line), timeout_ms: 1 }), hook, "{line}");
        }
    }

    #[test]
    fn changed_hook_drops_its_unusual_spelling() {
        let stored = StoredHook { command: words("/dev/null/server web /dev/null/signal hup"), timeout_ms: 1 };
        let changed = Hook { server: "db".parse().ok(), ..HookOf::Set.lift(stored) };
        assert_eq!(HookOf::Set.lower(&changed).command, words("/dev/null/server db /dev/null/signal SIGHUP"));
    }
}
