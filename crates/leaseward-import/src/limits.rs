//! Bounds on the input. Real configurations are far below them, and they keep an import within seconds.

/// The size of a file, and of a keepalived file with its includes. A CIB of 500 resources with its status has 2 MiB.
pub const INPUT_BYTES_MAX: usize = 16 << 20;

/// The depth of blocks, elements, includes and expansions. It bounds recursion, and ends a file that includes itself.
pub(crate) const DEPTH_MAX: usize = 32;

/// The length of a keepalived line after substitution. keepalived itself reads 1,024 bytes.
pub(crate) const LINE_BYTES_MAX: usize = 4096;

/// The lines and substitutions of one machine's keepalived files. Nested `~SEQ` loops multiply them.
pub(crate) const LINES_MAX: usize = 100_000;

/// The `include` lines that are followed for one machine. Each may search directories.
pub(crate) const INCLUDES_MAX: usize = 1000;

/// The XML nodes of a CIB, and the elements that the importer visits. References and resource sets multiply the visits.
pub(crate) const XML_NODES_MAX: u32 = 500_000;
pub(crate) const STEPS_MAX: usize = 5_000_000;

/// The machines of a configuration. Corosync supports 32, and remote nodes add some.
pub(crate) const MACHINES_MAX: usize = 256;

/// The VRRP instances or the primitives of a configuration.
pub(crate) const OBJECTS_MAX: usize = 2000;

/// The lengths of names. Together they leave room for a suffix in `SERVER.MACHINE`, which may have 128 bytes.
pub(crate) const SERVER_NAME_BYTES_MAX: usize = 56;
pub(crate) const MACHINE_NAME_BYTES_MAX: usize = 64;

/// The imported text in one spec. A stored spec holds 64 KiB, and escapes can make text six times as long.
pub(crate) const TEXT_BYTES_MAX: usize = 10_000;

/// The routes that one spec may have.
pub(crate) const ROUTES_MAX: usize = 256;

/// The reasons in one spec's `todo`. The report has all of them.
pub(crate) const TODO_MAX: usize = 20;
