//! Parses `/proc/<pid>/stat`.

use std::io;

/// The status of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessStat {
    /// The name of its program. Bytes that are not UTF-8 are replaced.
    pub name: String,
    /// Whether one of its threads has not exited.
    pub is_alive: bool,
    /// The ID of its parent, or 0 if that is in an outer PID namespace.
    pub parent: u32,
    /// The ID of its session, or 0 if it is being reaped.
    pub session: u32,
    /// When it started, in clock ticks since boot.
    pub started: u64,
    /// The address at which its arguments end.
    pub arguments_end: Option<u64>,
}

impl ProcessStat {
    /// Reads the status of a process. `pid` is its name in `/proc`: a number, or `self`.
    ///
    /// # Errors
    /// The error of the read, or [`io::ErrorKind::InvalidData`] if the file is malformed.
    pub fn read(pid: impl std::fmt::Display) -> io::Result<Self> {
        let path = format!("/proc/{pid}/stat");
        let stat = Self::parse(&std::fs::read(&path)?);
        stat.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, format!("cannot parse {path}")))
    }

    /// Parses the content of the file.
    #[must_use]
    pub fn parse(stat: &[u8]) -> Option<Self> {
        // The name may contain spaces and parentheses, but no later field does.
        let end = stat.iter().rposition(|byte| *byte == b')')?;
        let name = &stat[stat[..end].iter().position(|byte| *byte == b'(')? + 1..end];
        let fields: Vec<&str> = str::from_utf8(&stat[end + 1..]).ok()?.split_ascii_whitespace().collect();

        // The numbers are those of proc(5).
        let field = |number: usize| fields.get(number - 3).copied();
        let id = |number| field(number).and_then(|id| if id == "-1" { Some(0_u32) } else { id.parse().ok() });
        let threads: u64 = field(20)?.parse().ok()?;
        Some(Self {
            name: String::from_utf8_lossy(name).into_owned(),
            // A process whose first thread has exited shows as a zombie too.
            is_alive: !matches!(field(3)?, "Z" | "X") || threads > 1,
            parent: id(4)?,
            session: id(6)?,
            started: field(22)?.parse().ok()?,
            arguments_end: field(49).and_then(|address| address.parse().ok()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_shifts_no_field() {
        let fields: String = (4..=52).map(|number| format!(" {number}")).collect();
        for name in [&b"a) b (c)"[..], b") Z 1 ", b"", b"a\nb", b"caf\xe9"] {
            let stat = ProcessStat::parse(&[&b"7 ("[..], name, b") S", fields.as_bytes(), b"\n"].concat());
            let name = String::from_utf8_lossy(name).into_owned();
            let expected =
                ProcessStat { name, is_alive: true, parent: 4, session: 6, started: 22, arguments_end: Some(49) };
            assert_eq!(stat, Some(expected));
        }
    }

    #[test]
    fn zombie_is_alive_while_another_thread_runs() {
        for (state, threads, is_alive) in [("Z", 1, false), ("X", 0, false), ("Z", 2, true), ("T", 1, true)] {
            let text = format!("7 (a) {state} 0 -1 -1 0 -1 0 0 0 0 0 0 0 0 0 20 0 {threads} 0 4242");
            let stat = ProcessStat::parse(text.as_bytes()).unwrap();
            assert_eq!((stat.is_alive, stat.session, stat.arguments_end), (is_alive, 0, None), "{text}");
        }
    }

    #[test]
    fn malformed_status_is_refused() {
        for text in ["", "nonsense", ") (", "7 (a) S 1 7 7"] {
            assert_eq!(ProcessStat::parse(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn own_status_is_read() {
        assert_eq!(ProcessStat::read("self").unwrap().parent, std::os::unix::process::parent_id());
        assert_eq!(ProcessStat::read(u32::MAX).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
