//! The commands that belong to no capability, one module per command.

pub(crate) mod agent;
pub(crate) mod backup;
pub(crate) mod cert;
pub(crate) mod console;
pub(crate) mod context;
pub(crate) mod dev;
pub(crate) mod doctor;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod import;
pub(crate) mod lease;
pub(crate) mod leasing;
pub(crate) mod machine;
pub(crate) mod manual;
pub(crate) mod node;
pub(crate) mod policy;
pub(crate) mod remote;
pub(crate) mod run;
pub(crate) mod setup;
pub(crate) mod status;
pub(crate) mod token;
pub(crate) mod validate;
pub(crate) mod version;
pub(crate) mod wait;
pub(crate) mod whatif;
