//! Checks linearizability: one order of all operations must respect real time and explain every response.
//!
//! [`by_revision`] verifies the order given by the system's revisions. It takes nearly linear time and is sound
//! whatever the system reports, because an order that passes is a proof. [`search`] tries orders without revisions
//! (Wing and Gong, with Lowe's memoization). It takes exponential time under high concurrency, so it has a budget.
//!
//! An operation with an unknown outcome may take effect at any time after its invocation, or never.

use std::collections::HashSet;
use std::hash::Hash;

/// The model of the object that the operations act on.
pub trait Model {
    /// A request.
    type In: Clone;
    /// A response.
    type Out: Clone;
    /// The object's state.
    type State: Clone + Eq + Hash;

    /// Returns the initial state.
    fn first() -> Self::State;

    /// Returns the state after an operation, or `None` if this response is impossible. Without a response, any is
    /// allowed.
    fn step(state: &Self::State, input: &Self::In, output: Option<&Self::Out>) -> Option<Self::State>;

    /// Returns whether the operation changes nothing.
    fn is_read(input: &Self::In) -> bool;
}

/// An operation.
#[derive(Debug, Clone)]
pub struct Op<I, O> {
    /// The client.
    pub client: u32,
    /// When the request was sent.
    pub invoke: u64,
    /// When the response arrived; `None` if the outcome is unknown.
    pub ret: Option<u64>,
    /// The request.
    pub input: I,
    /// The response, or what is known of the outcome from elsewhere.
    pub output: Option<O>,
    /// The position that the system reports: a write's own entry, or the newest entry that a read saw.
    pub revision: Option<u64>,
}

impl<I, O> Op<I, O> {
    /// Until when it may have taken effect.
    fn until(&self) -> u64 {
        self.ret.unwrap_or(u64::MAX)
    }
}

/// Checks the order that the revisions give. An operation without a response or a revision never took effect.
///
/// # Errors
/// The contradiction.
pub fn by_revision<M: Model>(ops: &[Op<M::In, M::Out>]) -> Result<(), String> {
    if let Some(op) = ops.iter().find(|op| op.ret.is_some() && op.revision.is_none()) {
        return Err(format!("client {} got a response without a revision, at {}", op.client, op.until()));
    }
    let mut order: Vec<_> = ops.iter().filter_map(|op| Some((op.revision?, op))).collect();
    // A read comes after the write whose revision it saw. Reads of one revision are ordered by invocation.
    order.sort_by_key(|(revision, op)| (*revision, M::is_read(&op.input), op.invoke));
    let mut state = M::first();
    // The latest invocation so far. No operation later in the order may have returned before it.
    let mut latest = 0;
    let mut last_write = None;
    for (revision, op) in order {
        if !M::is_read(&op.input) && last_write.replace(revision) == Some(revision) {
            return Err(format!("two writes at revision {revision}"));
        }
        if op.until() < latest {
            return Err(format!(
                "revision {revision} runs against the clock: client {} had its answer at {}, and what the revisions order \
                 before it was only asked at {latest}",
                op.client,
                op.until()
            ));
        }
        latest = latest.max(op.invoke);
        state = M::step(&state, &op.input, op.output.as_ref()).ok_or_else(|| {
            format!("client {} got an impossible response at revision {revision}, invoked at {}", op.client, op.invoke)
        })?;
    }
    Ok(())
}

/// The result of a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchResult {
    /// An order that explains everything.
    Order,
    /// No valid order exists. At most `longest` operations can be linearized together.
    None {
        /// How many.
        longest: usize,
    },
    /// The budget was used up.
    Unknown,
}

/// Searches an order, in at most `budget` configurations.
pub fn search<M: Model>(ops: &[Op<M::In, M::Out>], budget: u64) -> SearchResult {
    let mut times: Vec<(u64, bool, usize)> = Vec::with_capacity(2 * ops.len());
    for (i, op) in ops.iter().enumerate() {
        // At equal times, invocations precede responses, which allows the most orders.
        times.extend([(op.invoke, false, i), (op.until(), true, i)]);
    }
    times.sort_unstable();
    let mut list = Links::new(&times, ops.len());
    let needed = ops.iter().filter(|op| op.ret.is_some()).count();
    let (mut done, mut longest, mut visited) = (0, 0, 0);
    let (mut state, mut taken) = (M::first(), 0_u128);
    let mut tried: HashSet<(u128, M::State)> = HashSet::new();
    let mut stack: Vec<(usize, M::State)> = Vec::new();
    let mut at = list.first();
    while done < needed {
        let invocation = (at != 0).then(|| times[at - 1]).filter(|(_, is_return, _)| !is_return);
        let Some((_, _, i)) = invocation else {
            // A response before the next invocation, or the end: the last choice was wrong.
            let Some((i, before)) = stack.pop() else { return SearchResult::None { longest } };
            state = before;
            taken ^= op_hash(i);
            done -= usize::from(ops[i].ret.is_some());
            list.relink(i);
            at = list.after(i);
            continue;
        };
        let op = &ops[i];
        let next = M::step(&state, &op.input, op.output.as_ref());
        // An operation without a response or an effect need not be placed here.
        let next = next.filter(|next| op.ret.is_some() || *next != state);
        if let Some(next) = next
            && tried.insert((taken ^ op_hash(i), next.clone()))
        {
            visited += 1;
            if visited > budget {
                return SearchResult::Unknown;
            }
            taken ^= op_hash(i);
            stack.push((i, std::mem::replace(&mut state, next)));
            longest = longest.max(stack.len());
            done += usize::from(op.ret.is_some());
            list.unlink(i);
            at = list.first();
        } else {
            at = list.next[at];
        }
    }
    SearchResult::Order
}

/// Invocations and responses in time order, some of them removed. Index 0 precedes the first.
struct Links {
    next: Vec<usize>,
    previous: Vec<usize>,
    invoke_links: Vec<usize>,
    return_links: Vec<usize>,
}

impl Links {
    fn new(times: &[(u64, bool, usize)], ops: usize) -> Self {
        let link_count = times.len() + 1;
        let next = (1..=link_count).map(|location| if location == link_count { 0 } else { location }).collect();
        let previous = (0..link_count).map(|location| location.saturating_sub(1)).collect();
        let (mut invoke_links, mut return_links) = (vec![0; ops], vec![0; ops]);
        for (i, (_, is_return, op)) in times.iter().enumerate() {
            if *is_return { return_links[*op] = i + 1 } else { invoke_links[*op] = i + 1 }
        }
        Self { next, previous, invoke_links, return_links }
    }

    fn first(&self) -> usize {
        self.next[0]
    }

    fn after(&self, op: usize) -> usize {
        self.next[self.invoke_links[op]]
    }

    fn unlink(&mut self, op: usize) {
        for link in [self.invoke_links[op], self.return_links[op]] {
            let (previous, next) = (self.previous[link], self.next[link]);
            self.next[previous] = next;
            if next != 0 {
                self.previous[next] = previous;
            }
        }
    }

    /// Undoes the last [`Links::unlink`].
    fn relink(&mut self, op: usize) {
        for link in [self.return_links[op], self.invoke_links[op]] {
            let (previous, next) = (self.previous[link], self.next[link]);
            self.next[previous] = link;
            if next != 0 {
                self.previous[next] = link;
            }
        }
    }
}

/// Returns the hash of one operation. Hashes are combined to identify a set of operations.
fn op_hash(op: usize) -> u128 {
    let mix = |mut z: u64| {
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    };
    let seed = (op as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (u128::from(mix(seed)) << 64) | u128::from(mix(seed ^ 0x6a09_e667_f3bc_c908))
}
