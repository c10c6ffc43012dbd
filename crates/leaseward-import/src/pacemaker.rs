//! Imports a Pacemaker CIB.
//!
//! `cib` parses the XML, and `cluster` reads the nodes and the cluster's properties. `primitive` translates each
//! resource, with the help of `agents`, and `resources` arranges the results as groups and clones do. `relations` then
//! adds the orders and colocations, and `location` and `placement` turn scores into `candidates`. `dependents`
//! keeps a resource from hindering the one that it is colocated with.

mod agents;
mod cib;
mod cluster;
mod dependents;
mod gaps;
mod location;
mod placement;
mod plan;
mod primitive;
mod relations;
mod resources;
mod values;

use crate::input::{ImportError, Source};
use crate::report::Import;

/// Translates the resources and constraints of a CIB, or of its `configuration` element.
///
/// # Errors
/// For XML that is malformed, oversized or no CIB, or that has no node or no resource that becomes a server.
pub fn import_pacemaker(source: &Source) -> Result<Import, ImportError> {
    let text = source.text()?;
    let document = cib::parse(&source.path, &text)?;
    let mut cib = cib::Cib::new(&source.path, &document)?;

    let cluster = cluster::read(&mut cib)?;
    let mut plan = resources::read(&mut cib, &cluster)?;
    relations::read(&mut cib, &mut plan);
    location::read(&mut cib, &cluster, &mut plan);
    dependents::add_displacement(&mut cib, &mut plan);
    plan.drafts.iter_mut().for_each(dependents::widen_window);
    placement::choose(&mut cib, &cluster, &mut plan);

    let servers: Vec<_> = plan.drafts.into_iter().map(|draft| draft.server).collect();
    cib.finish(&servers)
}
