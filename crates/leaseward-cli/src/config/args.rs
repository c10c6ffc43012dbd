//! Arguments of `leaseward config`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum ConfigCommand {
    /// List config sets.
    #[command(after_help = "Examples:\n  leaseward config ls\n  leaseward config ls -o wide")]
    #[command(alias = "list")]
    Ls,
    /// List the files of a config set, or print one file.
    #[command(after_help = "Examples:\n  leaseward config get app\n  leaseward config get app limits.toml --version 1")]
    Get {
        /// Name of the config set.
        set: String,
        /// Path of the file to print, within the set. Default: list all files.
        path: Option<String>,
        /// Version to read. Default: the latest.
        #[arg(long, value_parser = crate::value::version)]
        version: Option<u64>,
        /// Key file of an encrypted set, to print the file decrypted.
        #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
        key: Option<PathBuf>,
    },
    /// Publish a directory, a tar file or a member's current files as a new version of a set.
    #[command(after_help = "Examples:\n  \
            leaseward config publish app --from ./etc/app -m \"raise limits\"\n  \
            leaseward config publish app --from-member m1 -m \"keep local changes\"")]
    Publish(PublishArguments),
    /// Change individual files of a set, as one new version.
    #[command(after_help = "Examples:\n  \
            leaseward config put app limits.toml --from ./etc/app/limits.toml\n  \
            leaseward config put app new.toml --text \"max = 1\" --if-version 2")]
    Put(PutArguments),
    /// Edit a file of a set in $VISUAL or $EDITOR, and publish the result.
    ///
    /// Holds the lease config-edit/SET, so only one `config edit` can run per set.
    #[command(after_help = "Examples:\n  \
            leaseward config edit app limits.toml\n  \
            leaseward config edit app limits.toml -m \"raise limits\"")]
    Edit {
        /// Name of the config set.
        set: String,
        /// Path of the file to edit, within the set.
        path: String,
        /// Key file of an encrypted set. The editor gets a decrypted copy that only its owner can read and that is
        /// deleted after publishing.
        #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
        key: Option<PathBuf>,
        /// Message to record with the new version.
        #[arg(short, long, default_value = "")]
        message: String,
    },
    /// Show the differences between two versions of a set, or a member's local edits.
    ///
    /// Exits with 1 if they differ.
    #[command(after_help = "Examples:\n  leaseward config diff app 1 1\n  leaseward config diff app --machine m1")]
    Diff {
        /// Name of the config set.
        set: String,
        /// Older version; 0 compares against an empty set. Default with --machine: the member's version.
        #[arg(required_unless_present = "machine", value_parser = crate::value::version)]
        from: Option<u64>,
        /// Newer version. Default: the latest.
        #[arg(value_parser = crate::value::version)]
        to: Option<u64>,
        /// Compare with the files that are on this member's disk now, instead of a newer version.
        #[arg(long, conflicts_with = "to")]
        machine: Option<String>,
        /// Skip paths that match this gitignore pattern; repeat for several.
        #[arg(long, value_name = "PATTERN")]
        exclude: Vec<String>,
    },
    /// Print files as a machine would get them, with overlays and templates applied.
    ///
    /// Changes nothing. Fails if the machine could not render the version.
    #[command(after_help = "Examples:\n  \
            leaseward config render app limits.toml --machine m1\n  \
            leaseward config render app --machine m1 --from ./etc/app")]
    Render {
        /// Name of the config set.
        set: String,
        /// Path of the file to print. Default: all files that come from a template or an overlay.
        path: Option<String>,
        /// Machine whose name and labels to use.
        #[arg(long)]
        machine: String,
        /// Version to render. Default: the latest.
        #[arg(long, value_parser = crate::value::version)]
        version: Option<u64>,
        /// Render this directory instead of a published version.
        #[arg(long, value_name = "DIR", conflicts_with = "version", value_parser = crate::value::path_flag())]
        from: Option<PathBuf>,
        /// Skip paths that match this gitignore pattern; repeat for several.
        #[arg(long, value_name = "PATTERN", requires = "from", conflicts_with = "version")]
        exclude: Vec<String>,
        /// Follow the directory's symbolic links, as `publish --dereference` does.
        #[arg(long, requires = "from", conflicts_with = "version")]
        dereference: bool,
        /// Key file of an encrypted set.
        #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
        key: Option<PathBuf>,
    },
    /// Download a version of a set to a directory or a tar file.
    #[command(after_help = "Examples:\n  \
            leaseward config pull app --to ./pulled\n  \
            leaseward config pull app --tar app.tar --version 1")]
    Pull {
        /// Name of the config set.
        set: String,
        /// Directory to write to. Must be empty or not exist.
        #[arg(long, value_name = "DIR", value_parser = crate::value::path_flag())]
        to: Option<PathBuf>,
        /// Tar file to write, or - for standard output.
        #[arg(long, value_name = "FILE", conflicts_with = "to", value_parser = crate::value::path_flag())]
        tar: Option<PathBuf>,
        /// Version to download. Default: the latest.
        #[arg(long, value_parser = crate::value::version)]
        version: Option<u64>,
        /// Key file of an encrypted set, to write the files decrypted.
        #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
        key: Option<PathBuf>,
    },
    /// Check that a directory matches a version of a set.
    ///
    /// Skips paths that match the policy's `ignore` patterns or the directory's .leasewardignore. Exits with 1 if there
    /// are differences.
    #[command(after_help = "Examples:\n  \
            leaseward config verify app --dir ./etc/app\n  \
            leaseward config verify app --dir ./etc/app --version 1")]
    Verify {
        /// Name of the config set.
        set: String,
        /// Directory to check.
        #[arg(long, value_parser = crate::value::path_flag())]
        dir: PathBuf,
        /// Skip paths that match this gitignore pattern; repeat for several.
        #[arg(long, value_name = "PATTERN")]
        exclude: Vec<String>,
        /// Follow the directory's symbolic links, as `publish --dereference` does.
        #[arg(long)]
        dereference: bool,
        /// Version to compare against. Default: the latest.
        #[arg(long, value_parser = crate::value::version)]
        version: Option<u64>,
        /// Key file of an encrypted set, if the directory holds the decrypted files.
        #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
        key: Option<PathBuf>,
    },
    /// List the versions of a set.
    #[command(after_help = "Examples:\n  leaseward config history app\n  leaseward config history app -o json")]
    History {
        /// Name of the config set.
        set: String,
    },
    /// Roll back a set by republishing an older version under a new number.
    #[command(after_help = "Examples:\n  \
            leaseward config rollback app --to 1 -m \"license\"\n  \
            leaseward config rollback app --to 1 --dry-run")]
    Rollback {
        /// Name of the config set.
        set: String,
        /// Version whose content to restore.
        #[arg(long, value_parser = crate::value::version)]
        to: u64,
        /// Message to record with the new version.
        #[arg(short, long, default_value = "")]
        message: String,
    },
    /// Show the sync status of every member of a set.
    #[command(after_help = "Examples:\n  leaseward config monitor app\n  leaseward config monitor app -w")]
    Monitor {
        /// Name of the config set.
        set: String,
    },
    /// Show or change a set's policy: checks, reloads, drift, rollout and templates.
    ///
    /// Run without KEY=VALUE to list the keys. Example settings: drift=repair, rollout.canaries=1,
    /// check.command='["nginx","-t"]'.
    ///
    /// A change of `members` that could give the set's files to further machines needs confirmation.
    #[command(after_help = "Examples:\n  \
            leaseward config policy app\n  \
            leaseward config policy app drift=repair rollout.canaries=1")]
    Policy {
        /// Name of the config set.
        set: String,
        /// Policy keys to change; other keys keep their values. An empty VALUE resets the key.
        #[arg(value_name = "KEY=VALUE")]
        values: Vec<String>,
        /// Replace the entire policy with this TOML file, or `-` for standard input.
        /// A file without keys needs confirmation.
        #[arg(short, long, conflicts_with = "values", value_parser = crate::value::path_flag())]
        file: Option<PathBuf>,
    },
    /// Show or control the rollout of a set's latest version.
    #[command(after_help = "Examples:\n  leaseward config rollout app\n  leaseward config rollout app show -o json")]
    Rollout {
        /// Name of the config set.
        set: String,
        /// Action to take on the rollout.
        #[arg(value_enum, default_value = "show")]
        action: RolloutAction,
    },
    /// Pin one member of a set, or all members, to a version.
    #[command(after_help = "Examples:\n  \
            leaseward config pin app --machine m3 --version 1 -m \"old hardware\"\n  \
            leaseward config pin app --machine m3 --as-is -m maintenance")]
    Pin {
        /// Name of the config set.
        set: String,
        /// Member to pin. Default: all members.
        #[arg(long)]
        machine: Option<String>,
        /// Version to pin to.
        #[arg(long, required_unless_present = "as_is", value_parser = crate::value::version)]
        version: Option<u64>,
        /// Keep the files that are on disk, with no updates and no drift repair.
        #[arg(long, conflicts_with = "version")]
        as_is: bool,
        /// Reason to record with the pin.
        #[arg(short, long, default_value = "")]
        message: String,
    },
    /// Remove a pin, so that members follow the latest version again.
    #[command(after_help = "Examples:\n  leaseward config unpin app --machine m3\n  leaseward config unpin app")]
    Unpin {
        /// Name of the config set.
        set: String,
        /// Member to unpin. Default: remove the set-wide pin and keep the pins of individual members.
        #[arg(long)]
        machine: Option<String>,
    },
    /// Restore the published files on members, discarding edits made by hand, and retry rejected versions.
    ///
    /// It does not ask for confirmation. Run `config diff SET --machine NAME` first to see the edits; each member keeps
    /// a copy of them. Ignored paths and members pinned with --as-is are left unchanged.
    #[command(
        after_help = "Examples:\n  leaseward config sync app\n  leaseward config sync app --machine m1 --machine m2"
    )]
    Sync {
        /// Name of the config set.
        set: String,
        /// Member to resync; repeat for several. Default: all members.
        #[arg(long)]
        machine: Vec<String>,
    },
    /// Replace an existing directory on this machine with a set: show the differences, ask, and keep a copy.
    #[command(after_help = "Examples:\n  leaseward config takeover app /etc/app --machine m1\n  \
                            leaseward config takeover app /etc/app --machine m1 --dry-run")]
    Takeover {
        /// Name of the config set.
        set: String,
        /// The set's directory on this machine.
        dir: PathBuf,
        /// Name of this machine.
        #[arg(long)]
        machine: String,
    },
    /// Create a key for encrypted sets, or print a key's fingerprint.
    #[command(after_help = "Examples:\n  leaseward config key new.key --create\n  leaseward config key app.key")]
    Key {
        /// Path to the key file.
        #[arg(value_parser = crate::value::path_flag())]
        file: PathBuf,
        /// Generate a new key and write it to the file.
        #[arg(long)]
        create: bool,
    },
    /// Delete a config set.
    ///
    /// Its files stay on the members until another set uses the same directory.
    #[command(after_help = "Examples:\n  leaseward config rm app\n  leaseward config rm app --dry-run")]
    #[command(aliases = ["del", "delete", "remove"])]
    Rm {
        /// Name of the config set.
        set: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct PublishArguments {
    /// Name of the config set.
    pub(crate) set: String,
    /// Directory to publish.
    #[arg(long, value_name = "DIR", required_unless_present_any = ["tar", "from_member"])]
    #[arg(value_parser = crate::value::path_flag())]
    pub(crate) from: Option<PathBuf>,
    /// Tar file to publish, or - for standard input.
    #[arg(long, value_name = "FILE", conflicts_with = "from", value_parser = crate::value::path_flag())]
    pub(crate) tar: Option<PathBuf>,
    /// Publish the files currently on this member's disk, including local changes.
    #[arg(long, value_name = "MACHINE", conflicts_with_all = ["from", "tar", "key"])]
    pub(crate) from_member: Option<String>,
    /// Also publish DIR to another set in the same transaction; repeat for several. With SET@VERSION=DIR, publish only
    /// if VERSION is that set's latest version.
    #[arg(long, value_name = "SET=DIR", requires = "from", conflicts_with_all = ["tar", "from_member"])]
    pub(crate) also: Vec<String>,
    /// Leave out paths that match this gitignore pattern; repeat for several. Applies after the source's
    /// .leasewardignore. Repositories such as .git are always left out, unless a pattern such as '!.git' includes them.
    #[arg(long, value_name = "PATTERN")]
    pub(crate) exclude: Vec<String>,
    /// Publish the file or directory that each symbolic link leads to, even outside DIR, instead of the link.
    #[arg(long, conflicts_with_all = ["tar", "from_member"])]
    pub(crate) dereference: bool,
    /// Create no version if the latest one is identical.
    #[arg(long)]
    pub(crate) if_changed: bool,
    /// Publish paths that every user may write as they are. By default they lose write permission for group and others.
    #[arg(long)]
    pub(crate) keep_modes: bool,
    /// Key file with which to encrypt every file.
    #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
    pub(crate) key: Option<PathBuf>,
    /// Message to record with the new version.
    #[arg(short, long, default_value = "")]
    pub(crate) message: String,
    /// Publish only if this is the set's latest version; 0 means only if the set is new. Default for a member's directory
    /// or a pulled copy: the version that it came from.
    #[arg(long, value_parser = crate::value::version)]
    pub(crate) if_version: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct PutArguments {
    /// Name of the config set.
    pub(crate) set: String,
    /// Path of the file to change, within the set.
    #[arg(required_unless_present = "batch")]
    pub(crate) path: Option<String>,
    /// Read the new content from this local file, or - for standard input.
    #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
    pub(crate) from: Option<PathBuf>,
    /// Use this text as the new content.
    #[arg(long, conflicts_with = "from")]
    pub(crate) text: Option<String>,
    /// Remove the path and everything under it.
    #[arg(long, conflicts_with_all = ["from", "text"])]
    pub(crate) remove: bool,
    /// Permission bits of the file, in octal. Default: its current ones, or those of --from. Otherwise 644, or 600 if
    /// all files of the set are private.
    #[arg(long)]
    pub(crate) mode: Option<String>,
    /// Read changes from a file with one JSON object per line: {"path": …, "content": …} or {"path": …, "remove":
    /// true}.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["path", "from", "text", "remove", "mode"])]
    #[arg(value_parser = crate::value::path_flag())]
    pub(crate) batch: Option<PathBuf>,
    /// Key file of an encrypted set, to encrypt the new content.
    #[arg(long, value_name = "FILE", value_parser = crate::value::path_flag())]
    pub(crate) key: Option<PathBuf>,
    /// Message to record with the new version.
    #[arg(short, long, default_value = "")]
    pub(crate) message: String,
    /// Publish only if this is the set's latest version; 0 means only if the set is new.
    #[arg(long, value_parser = crate::value::version)]
    pub(crate) if_version: Option<u64>,
}

/// An action of `config rollout`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RolloutAction {
    /// Show the rollout's progress.
    Show,
    /// Halt the rollout.
    Halt,
    /// Resume the rollout, skipping members that have failed.
    Resume,
    /// Roll back all members.
    Abort,
    /// Release the version to all members immediately.
    Finish,
}
