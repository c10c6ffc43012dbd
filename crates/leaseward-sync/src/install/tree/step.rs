//! Crash injection points for an apply. Tests simulate a crash at each one; other builds inject nothing.

use crate::error::Result;

/// The disk operation that is about to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    WriteState,
    RemoveTree,
    MakeRoot,
    MakeDirectory,
    MakeLink,
    LinkFile,
    CreateFile,
    WriteChunk,
    FinishFile,
    SyncTree,
    RetirePrevious,
    Check,
    Stamp,
    SaveRecord,
    Switch,
    Carry,
    SyncParent,
    KeepPrevious,
    DropRecords,
}

/// Test hooks that interrupt an apply or change its environment.
#[derive(Default)]
pub(crate) struct Steps {
    #[cfg(test)]
    pub(crate) hook: Option<Box<dyn FnMut(Step) -> bool + Send>>,
    /// Simulates a file system without hard links.
    #[cfg(test)]
    pub(crate) no_links: bool,
    /// Simulates a machine on which no other process writes.
    #[cfg(test)]
    pub(crate) no_other_writers: bool,
}

impl std::fmt::Debug for Steps {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Steps")
    }
}

impl Steps {
    /// Called before each operation on the disk.
    #[cfg(test)]
    pub(crate) fn before(&mut self, step: Step) -> Result<()> {
        let alive = self.hook.as_mut().is_none_or(|hook| hook(step));
        if alive { Ok(()) } else { Err(crate::Error::Killed) }
    }

    /// Returns whether to try hard links.
    #[cfg(test)]
    pub(crate) fn can_link(&self) -> bool {
        !self.no_links
    }

    /// Returns whether to try hard links.
    #[cfg(not(test))]
    #[expect(clippy::unused_self, reason = "tests disable hard links here")]
    pub(crate) fn can_link(&self) -> bool {
        true
    }

    /// Returns whether other processes' unwritten data could make `syncfs` slow.
    #[cfg(test)]
    pub(crate) fn is_writeback_busy(&self) -> bool {
        !self.no_other_writers
    }

    /// Returns whether other processes' unwritten data could make `syncfs` slow.
    #[cfg(not(test))]
    #[expect(clippy::unused_self, reason = "tests override the result")]
    pub(crate) fn is_writeback_busy(&self) -> bool {
        crate::fs::space::is_writeback_busy()
    }

    /// Called before each operation on the disk.
    #[cfg(not(test))]
    #[expect(clippy::unused_self, clippy::unnecessary_wraps, reason = "tests stop the work here")]
    pub(crate) fn before(&mut self, _step: Step) -> Result<()> {
        Ok(())
    }
}
