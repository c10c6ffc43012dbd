//! Reads one machine's directives into its instances, sync groups and trackers, with keepalived's defaults.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use leaseward_state::server::is_link_local;

use super::tree::Directive;
use super::{command, gaps, keywords, routes};
use crate::input::{FIX_CORRECT, FIX_RENDER, ImportError, is_placeholder};
use crate::report::{Directives, Id};
use crate::spec::{Route, floating_ip, is_interface};

/// The priority of a machine that owns the addresses. It always preempts, and keepalived ignores its weights.
pub(super) const OWNER: u8 = 255;

const DEFAULT_PRIORITY: u8 = 100;
const DEFAULT_ADVERT_MS: u64 = 1000;
const HOUR_MS: u64 = 3_600_000;

/// One machine's configuration.
#[derive(Default)]
pub(super) struct Config {
    pub(super) machine: String,
    pub(super) script_user: Option<String>,
    /// How long keepalived waits after a boot before it starts the instances.
    pub(super) startup_delay_ms: u64,
    pub(super) trackers: BTreeMap<(TrackerKind, String), Tracker>,
    pub(super) instances: Vec<Instance>,
    pub(super) groups: Vec<Group>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TrackerKind {
    Script,
    Process,
    Interface,
}

/// A `vrrp_script` or `vrrp_track_process`.
#[derive(Clone)]
pub(super) struct Tracker {
    pub(super) id: Id,
    /// `None` if the command cannot be translated. The report already says so.
    pub(super) command: Option<Vec<String>>,
    pub(super) user: Option<String>,
    pub(super) interval_ms: u64,
    pub(super) timeout_ms: Option<u64>,
    pub(super) rise: u64,
    pub(super) fall: u64,
    pub(super) weight: Weight,
    pub(super) stops_keepalived: bool,
}

impl Tracker {
    pub(super) const DEFAULT_INTERVAL_MS: u64 = 1000;

    pub(super) fn new(id: Id) -> Self {
        Self {
            id,
            command: None,
            user: None,
            interval_ms: Self::DEFAULT_INTERVAL_MS,
            timeout_ms: None,
            rise: 1,
            fall: 1,
            weight: Weight::default(),
            stops_keepalived: false,
        }
    }
}

/// How much a tracker changes the priority. With 0, a failure makes the machine give up the instance.
#[derive(Clone, Copy, Default)]
pub(super) struct Weight {
    /// A positive amount is added while the test passes, and a negative one while it fails.
    pub(super) amount: i16,
    /// The test passes if its command fails.
    pub(super) is_reversed: bool,
}

/// A line of a `track_*` block.
pub(super) struct Tracked {
    pub(super) id: Id,
    pub(super) kind: TrackerKind,
    pub(super) name: String,
    pub(super) weight: Option<Weight>,
}

/// The transition after which a notify script runs. Of the ways to give up an address, the most usual comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    Master,
    Backup,
    Fault,
    Stop,
    Any,
}

pub(super) struct Notify {
    pub(super) id: Id,
    pub(super) event: Event,
    pub(super) command: Vec<String>,
    pub(super) user: Option<String>,
}

/// What instances and sync groups have in common.
pub(super) struct Block {
    pub(super) id: Id,
    pub(super) name: String,
    pub(super) tracked: Vec<Tracked>,
    pub(super) notify: Vec<Notify>,
}

pub(super) struct Address {
    pub(super) id: Id,
    pub(super) ip: IpAddr,
    /// The prefix, if it gives the machine a route.
    pub(super) prefix: Option<u8>,
    /// Its own `dev`, or else the instance's interface.
    pub(super) interface: Option<String>,
}

impl Address {
    /// Returns what tells it from other addresses. A link-local one may be on several interfaces.
    pub(super) fn identity(&self) -> (IpAddr, Option<&str>) {
        (self.ip, self.interface.as_deref().filter(|_| is_link_local(self.ip)))
    }
}

pub(super) struct Instance {
    pub(super) block: Block,
    pub(super) router_id: Option<u64>,
    pub(super) interface: Option<(Id, String)>,
    pub(super) tracks_interface: bool,
    pub(super) is_master: bool,
    pub(super) priority: u8,
    /// How long the machine waits before it takes over from one of lower priority, unless it never does.
    pub(super) preempts_after_ms: Option<u64>,
    pub(super) addresses: Vec<Address>,
    pub(super) routes: Vec<(Id, Route)>,
    pub(super) source: Option<IpAddr>,
    /// The `unicast_peer` block, and the number of other machines in it.
    pub(super) peers: Option<(Id, usize)>,
}

pub(super) struct Group {
    pub(super) block: Block,
    /// Indexes into the machine's instances.
    pub(super) members: Vec<usize>,
    pub(super) uses_weights: bool,
}

pub(super) fn read(machine: String, parsed: &[Directive], directives: &mut Directives) -> Result<Config, ImportError> {
    let has_mail_server = parsed.iter().flat_map(|block| &block.children).any(|child| child.keyword() == "smtp_server");
    let mut reader = Reader { directives, has_mail_server, config: Config { machine, ..Config::default() } };
    // A sync group usually comes before its instances.
    let (groups, others): (Vec<_>, Vec<_>) =
        parsed.iter().partition(|directive| directive.keyword() == "vrrp_sync_group");
    for directive in others.into_iter().chain(groups) {
        match directive.keyword() {
            "global_defs" => reader.globals(directive)?,
            "vrrp_script" => reader.tracker(directive, TrackerKind::Script)?,
            "vrrp_track_process" => reader.tracker(directive, TrackerKind::Process)?,
            "vrrp_instance" => reader.instance(directive)?,
            "vrrp_sync_group" => reader.group(directive)?,
            _ => keywords::classify(directive, reader.directives),
        }
    }

    // With this directive, keepalived runs no script as root unless the file says so.
    let security =
        parsed.iter().flat_map(|block| &block.children).find(|child| child.keyword() == "enable_script_security");
    if let Some(security) = security.filter(|_| has_script_without_user(&reader.config)) {
        reader.config.script_user = Some("keepalived_script".to_owned());
        reader.directives.needs_work(security.id, gaps::DEFAULT_USER);
    }
    Ok(reader.config)
}

fn has_script_without_user(config: &Config) -> bool {
    let blocks =
        config.instances.iter().map(|instance| &instance.block).chain(config.groups.iter().map(|group| &group.block));
    let scripts = config.trackers.iter().filter(|((kind, _), _)| *kind == TrackerKind::Script);
    let mut users = scripts
        .map(|(_, tracker)| &tracker.user)
        .chain(blocks.flat_map(|block| &block.notify).map(|notify| &notify.user));
    config.script_user.is_none() && users.any(Option::is_none)
}

struct Reader<'a> {
    directives: &'a mut Directives,
    has_mail_server: bool,
    config: Config,
}

impl Reader<'_> {
    fn globals(&mut self, block: &Directive) -> Result<(), ImportError> {
        self.directives.container(block.id);
        for directive in &block.children {
            match directive.keyword() {
                "script_user" => self.config.script_user = self.account(directive, &directive.words[1..]),
                "smtp_alert" | "smtp_alert_vrrp" => self.mail(directive),
                "vrrp_startup_delay" | "vrrp_delay_after_boot" => {
                    let delay = self.number(directive, 1000, 0..=HOUR_MS, "the delay of `failback`")?;
                    self.config.startup_delay_ms = self.config.startup_delay_ms.max(delay.unwrap_or(0));
                }
                _ => keywords::classify(directive, self.directives),
            }
        }
        Ok(())
    }

    fn mail(&mut self, directive: &Directive) {
        match directive.value() {
            Some("false" | "off" | "no") => self.directives.not_needed(directive.id, "it is off"),
            _ if !self.has_mail_server => {
                self.directives.not_needed(directive.id, "without smtp_server, keepalived sends no mail");
            }
            _ => self.directives.needs_work(directive.id, gaps::MAIL),
        }
    }

    fn tracker(&mut self, block: &Directive, kind: TrackerKind) -> Result<(), ImportError> {
        let key = (kind, self.name(block)?);
        let mut tracker = Tracker::new(block.id);

        for directive in &block.children {
            match (kind, directive.keyword()) {
                (_, "weight") => {
                    tracker.weight = self.weight(directive, &directive.words)?.unwrap_or_default();
                    self.directives.translated(directive.id, "decides whether a failure moves the address");
                }
                (TrackerKind::Script, "script") => {
                    let (command, rest) = command::read(directive, self.directives);
                    tracker.command = command;
                    self.translated(directive, "`command` of the checks", rest.is_empty());
                }
                (TrackerKind::Script, "interval") => {
                    let interval = self.number(directive, 1000, 0..=HOUR_MS, "`interval` of the checks")?;
                    tracker.interval_ms =
                        interval.filter(|interval| *interval > 0).unwrap_or(Tracker::DEFAULT_INTERVAL_MS);
                }
                (TrackerKind::Script, "timeout") => {
                    let timeout = self.number(directive, 1000, 0..=HOUR_MS, "`timeout` of the checks")?;
                    tracker.timeout_ms = timeout.filter(|timeout| *timeout > 0);
                }
                (TrackerKind::Script, "rise") => {
                    tracker.rise = self.number(directive, 1, 1..=10_000, "`rise` of the checks")?.unwrap_or(1);
                }
                (TrackerKind::Script, "fall") => {
                    tracker.fall =
                        self.number(directive, 1, 1..=10_000, "`fall` or `misses` of the checks")?.unwrap_or(1);
                }
                (TrackerKind::Script, "user") => tracker.user = self.account(directive, &directive.words[1..]),
                (TrackerKind::Process, "process") => {
                    tracker.command = directive.value().is_some().then(|| process_check(directive, block));
                    self.directives.translated(directive.id, "checks that run pgrep");
                }
                (TrackerKind::Process, "param_match" | "full_command") => {
                    self.directives.translated(directive.id, "pgrep's pattern");
                }
                (TrackerKind::Process, "quorum") if directive.value() == Some("1") => {
                    self.directives.not_needed(directive.id, "one process is the default");
                }
                (TrackerKind::Process, "quorum" | "quorum_max") => {
                    self.directives.needs_work(directive.id, gaps::TRACKER);
                }
                (TrackerKind::Process, keyword @ ("delay" | "terminate_delay" | "fork_delay")) => {
                    let delay = self.number(directive, 1000, 0..=HOUR_MS, "repeated checks")?.unwrap_or(0);
                    let runs = delay.div_ceil(tracker.interval_ms) + 1;
                    tracker.fall = if keyword == "fork_delay" { tracker.fall } else { runs };
                    tracker.rise = if keyword == "terminate_delay" { tracker.rise } else { runs };
                }
                _ => keywords::classify(directive, self.directives),
            }
        }

        if self.config.trackers.entry(key).or_insert(tracker).id != block.id {
            self.duplicate(block);
        }
        Ok(())
    }

    fn instance(&mut self, block: &Directive) -> Result<(), ImportError> {
        let mut instance = Instance {
            block: self.block(block)?,
            router_id: None,
            interface: None,
            tracks_interface: true,
            is_master: false,
            priority: 0,
            preempts_after_ms: None,
            addresses: Vec::new(),
            routes: Vec::new(),
            source: None,
            peers: None,
        };
        if self.config.instances.iter().any(|other| other.block.name == instance.block.name) {
            self.duplicate(block);
            return Ok(());
        }

        let mut priority = None;
        let mut preempts = true;
        let mut delay_ms = 0;
        let mut advert_ms = DEFAULT_ADVERT_MS;
        let mut peers = Vec::new();
        for directive in &block.children {
            let id = directive.id;
            match directive.keyword() {
                "state" => {
                    let state = directive.value().unwrap_or_default();
                    self.refuse_placeholder(directive, state)?;
                    instance.is_master = state == "MASTER";
                    self.translated(directive, "the order of `candidates`", directive.words.len() <= 2);
                }
                "priority" => priority = self.number(directive, 1, 1..=255, "the order of `candidates`")?,
                "virtual_router_id" => {
                    instance.router_id = self.number(directive, 1, 1..=255, "matches the instances of the machines")?;
                }
                "advert_int" => {
                    let detail = "the delay of `failback`; a failover waits for the machine's `timing.lease_ttl`";
                    advert_ms = self.number(directive, 1000, 1..=255_000, detail)?.unwrap_or(DEFAULT_ADVERT_MS);
                    // Three intervals of a second are the default TTL.
                    if advert_ms < 1000 {
                        self.directives.needs_work(id, gaps::FAILOVER_TIME);
                    }
                }
                "interface" => {
                    instance.interface = Some((id, self.interface(directive, directive.value())?));
                    self.translated(directive, "`vips.interface`", directive.words.len() == 2);
                }
                "dont_track_primary" => {
                    instance.tracks_interface = false;
                    self.directives
                        .not_needed(id, "only the link of an address counts, and only if a standby's is better");
                }
                keyword @ ("preempt" | "nopreempt") => {
                    preempts = keyword == "preempt";
                    self.translated(
                        directive,
                        "`failback`",
                        matches!(directive.value(), None | Some("1" | "true" | "on" | "yes")),
                    );
                }
                "preempt_delay" => delay_ms = self.number(directive, 1000, 0..=1_000_000, "`failback`")?.unwrap_or(0),
                "virtual_ipaddress" | "virtual_ipaddress_excluded" => {
                    self.list(directive);
                    for line in &directive.children {
                        instance.addresses.push(self.address(line)?);
                    }
                }
                "virtual_routes" => instance.routes.extend(self.routes(directive)?),
                "unicast_src_ip" | "mcast_src_ip" => {
                    instance.source = directive.value().and_then(floating_ip);
                    keywords::classify(directive, self.directives);
                }
                "unicast_peer" => {
                    peers = directive.children.iter().map(|peer| floating_ip(peer.keyword())).collect();
                    instance.peers = Some((id, 0));
                    keywords::classify(directive, self.directives);
                }
                _ => self.common(directive, &mut instance.block)?,
            }
        }

        // The directives may come in any order, so keepalived's rules between them apply only now.
        instance.priority =
            priority.map_or(if instance.is_master { OWNER } else { DEFAULT_PRIORITY }, |value| value as u8);
        let must_preempt = instance.is_master || instance.priority == OWNER;
        let delay_ms = if must_preempt { 0 } else { delay_ms };
        // A backup takes over after it has missed three advertisements.
        instance.preempts_after_ms = (preempts || must_preempt).then_some(delay_ms + 3 * advert_ms);
        for address in &mut instance.addresses {
            address.interface = address.interface.take().or(instance.interface.clone().map(|(_, name)| name));
            if is_link_local(address.ip) && address.interface.is_none() {
                let position = self.directives.position(address.id);
                return Err(position.error("a link-local address needs an interface", FIX_CORRECT));
            }
        }
        if let Some((_, count)) = &mut instance.peers {
            *count = peers.iter().filter(|peer| peer.is_none() || **peer != instance.source).count();
        }
        self.config.instances.push(instance);
        Ok(())
    }

    fn group(&mut self, block: &Directive) -> Result<(), ImportError> {
        let mut group = Group { block: self.block(block)?, members: Vec::new(), uses_weights: false };
        for directive in &block.children {
            match directive.keyword() {
                "group" => {
                    self.list(directive);
                    for (line, name) in
                        directive.children.iter().flat_map(|line| line.words.iter().map(move |word| (line, word)))
                    {
                        match self.config.instances.iter().position(|instance| instance.block.name == *name) {
                            Some(index) => group.members.push(index),
                            None => self.directives.needs_work(line.id, gaps::UNDEFINED),
                        }
                        self.directives.translated(line.id, "its addresses are in the group's server");
                    }
                }
                "sync_group_tracking_weight" | "global_tracking" => {
                    group.uses_weights = true;
                    self.directives.translated(directive.id, "decides whether a failure moves the address");
                }
                _ => self.common(directive, &mut group.block)?,
            }
        }

        if group.members.is_empty() {
            self.directives.needs_work(block.id, gaps::UNDEFINED);
        } else {
            self.config.groups.push(group);
        }
        Ok(())
    }

    /// Reads a directive that both instances and sync groups may have.
    fn common(&mut self, directive: &Directive, block: &mut Block) -> Result<(), ImportError> {
        let event = match directive.keyword() {
            "track_script" => return self.tracked(directive, TrackerKind::Script, block),
            "track_process" => return self.tracked(directive, TrackerKind::Process, block),
            "track_interface" => return self.tracked(directive, TrackerKind::Interface, block),
            "notify_master" => Event::Master,
            "notify_backup" => Event::Backup,
            "notify_fault" => Event::Fault,
            "notify_stop" => Event::Stop,
            "notify" => Event::Any,
            "smtp_alert" => {
                self.mail(directive);
                return Ok(());
            }
            _ => {
                keywords::classify(directive, self.directives);
                return Ok(());
            }
        };

        if block.notify.iter().any(|earlier| earlier.event == event) {
            self.duplicate(directive);
        } else if let (Some(command), account) = command::read(directive, self.directives) {
            let user = if account.is_empty() { None } else { self.account(directive, &account) };
            block.notify.push(Notify { id: directive.id, event, command, user });
        }
        Ok(())
    }

    fn tracked(&mut self, list: &Directive, kind: TrackerKind, block: &mut Block) -> Result<(), ImportError> {
        self.list(list);
        for line in &list.children {
            let name = match kind {
                TrackerKind::Interface => self.interface(line, Some(line.keyword()))?,
                _ => line.keyword().to_owned(),
            };
            let weight = if line.words.len() > 1 { self.weight(line, &line.words[1..])? } else { None };
            block.tracked.push(Tracked { id: line.id, kind, name, weight });
        }
        Ok(())
    }

    /// Reads `ADDRESS[/PREFIX] [dev NAME] [OPTION...]`.
    fn address(&mut self, line: &Directive) -> Result<Address, ImportError> {
        let (ip, prefix) =
            line.keyword().split_once('/').map_or((line.keyword(), None), |(ip, prefix)| (ip, Some(prefix)));
        self.refuse_placeholder(line, ip)?;
        let invalid = || self.directives.position(line.id).error("this is not an address that can float", FIX_CORRECT);
        let ip = floating_ip(ip).ok_or_else(invalid)?;
        let bits = if ip.is_ipv4() { 32 } else { 128 };
        let is_prefix = |prefix: &u8| *prefix <= bits;
        let prefix = prefix.map(|text| text.parse().ok().filter(is_prefix).ok_or_else(invalid)).transpose()?;

        let mut address =
            Address { id: line.id, ip, prefix: prefix.filter(|length| (1..bits).contains(length)), interface: None };
        let mut options = line.words[1..].iter().map(String::as_str);
        while let Some(option) = options.next() {
            match option {
                "dev" => address.interface = Some(self.interface(line, options.next())?),
                "noprefixroute" => address.prefix = None,
                // The kernel derives the scope of an IPv6 address from the address.
                "scope" if matches!(options.next(), Some("global" | "universe" | "0")) || ip.is_ipv6() => {}
                // These have no effect on who answers for the address.
                "label" | "brd" | "broadcast" | "preferred_lft" => _ = options.next(),
                "no_track" | "-nodad" | "nodad" => {}
                _ => self.directives.needs_work(line.id, gaps::ADDRESS_OPTION),
            }
        }
        Ok(address)
    }

    fn routes(&mut self, block: &Directive) -> Result<Vec<(Id, Route)>, ImportError> {
        self.list(block);
        let mut found = Vec::new();
        for line in &block.children {
            line.words.iter().try_for_each(|word| self.refuse_placeholder(line, word))?;
            match routes::read(&line.words) {
                Ok(route) => found.push((line.id, route)),
                Err(gap) => self.directives.needs_work(line.id, gap),
            }
        }
        Ok(found)
    }

    fn block(&mut self, block: &Directive) -> Result<Block, ImportError> {
        Ok(Block { id: block.id, name: self.name(block)?, tracked: Vec::new(), notify: Vec::new() })
    }

    fn name(&mut self, block: &Directive) -> Result<String, ImportError> {
        let missing =
            || self.directives.position(block.id).error(format!("{} needs a name", block.keyword()), FIX_CORRECT);
        let name = block.value().ok_or_else(missing)?;
        self.refuse_placeholder(block, name)?;
        Ok(name.to_owned())
    }

    /// Registers a block whose lines are its values.
    fn list(&mut self, block: &Directive) {
        self.directives.container(block.id);
        if block.words.len() > 1 {
            self.directives.needs_work(block.id, gaps::EXTRA_WORDS);
        }
    }

    fn duplicate(&mut self, directive: &Directive) {
        self.directives.needs_work(directive.id, gaps::DUPLICATE);
        self.directives.cover(directive.id);
    }

    fn translated(&mut self, directive: &Directive, detail: &'static str, is_complete: bool) {
        self.directives.translated(directive.id, detail);
        if !is_complete {
            self.directives.needs_work(directive.id, gaps::EXTRA_WORDS);
        }
    }

    fn refuse_placeholder(&self, directive: &Directive, word: &str) -> Result<(), ImportError> {
        match is_placeholder(word) {
            true => Err(self
                .directives
                .position(directive.id)
                .error("the value is a placeholder that was not replaced", FIX_RENDER)),
            false => Ok(()),
        }
    }

    fn interface(&self, directive: &Directive, name: Option<&str>) -> Result<String, ImportError> {
        let name = name.unwrap_or_default();
        self.refuse_placeholder(directive, name)?;
        if !is_interface(name) {
            return Err(self
                .directives
                .position(directive.id)
                .error("an interface's name needs 1 to 15 characters", FIX_CORRECT));
        }
        Ok(name.to_owned())
    }

    /// Reads a directive's decimal value, multiplied by `scale`. Like keepalived, it ignores one that is out of range.
    fn number(
        &mut self,
        directive: &Directive,
        scale: u32,
        range: RangeInclusive<u64>,
        detail: &'static str,
    ) -> Result<Option<u64>, ImportError> {
        let text = directive.value().unwrap_or_default();
        self.refuse_placeholder(directive, text)?;
        if text.starts_with(char::is_alphabetic) {
            let cause = format!("{} needs a number", directive.keyword());
            return Err(self.directives.position(directive.id).error(cause, FIX_CORRECT));
        }

        let number = text.parse::<f64>().ok().filter(|number| *number >= 0.0);
        let number =
            number.map(|number| (number * f64::from(scale)).round() as u64).filter(|scaled| range.contains(scaled));
        self.translated(directive, detail, directive.words.len() <= 2);
        if number.is_none() {
            self.directives.needs_work(directive.id, gaps::BAD_VALUE);
        }
        Ok(number)
    }

    /// Reads `weight NUMBER [reverse]`.
    fn weight(&mut self, directive: &Directive, words: &[String]) -> Result<Option<Weight>, ImportError> {
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        let (amount, is_reversed) = match words[..] {
            ["weight", amount] | ["weight", amount, "noreverse"] => (amount, false),
            ["weight", amount, "reverse"] => (amount, true),
            _ => {
                self.directives.needs_work(directive.id, gaps::EXTRA_WORDS);
                return Ok(None);
            }
        };
        self.refuse_placeholder(directive, amount)?;
        let amount = amount.parse::<i16>().ok().filter(|amount| (-254..=254).contains(amount));
        if amount.is_none() {
            self.directives.needs_work(directive.id, gaps::BAD_VALUE);
        }
        // `reverse` subtracts a positive weight while the command succeeds, which is while the test fails.
        Ok(amount.map(|amount| Weight { amount: if is_reversed { -amount } else { amount }, is_reversed }))
    }

    /// Reads `USER [GROUP]`.
    fn account(&mut self, directive: &Directive, words: &[String]) -> Option<String> {
        let is_user = |name: &&String| {
            name.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_')
                && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
        };
        let user = words.first().filter(is_user);
        self.directives.translated(directive.id, "`user` of checks and hooks");
        if user.is_none() || words.iter().any(|group| Some(group) != user) {
            self.directives.needs_work(directive.id, gaps::ACCOUNT);
        }
        user.cloned()
    }
}

/// Returns the pgrep command for `process PATH [ARGUMENT...]` in this `vrrp_track_process` block.
fn process_check(process: &Directive, block: &Directive) -> Vec<String> {
    let option = |keyword| block.children.iter().find(|child| child.keyword() == keyword);
    let escape = |c: char| if r"\.[(){}*+?|^$".contains(c) { format!("\\{c}") } else { c.to_string() };
    let (words, matching) = (&process.words[1..], option("param_match"));

    if words.len() <= 1 && matching.is_none() && option("full_command").is_none() {
        // The kernel keeps 15 bytes of a program's name.
        let name = words.first().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
        let name: String = name.chars().take(15).map(escape).collect();
        return ["/usr/bin/pgrep", "-x", "--", &name].map(String::from).into();
    }

    let end = match matching.map(Directive::value) {
        Some(Some("partial")) => "",
        Some(Some("initial")) => "( |$)",
        None if words.len() <= 1 => "( |$)",
        _ => "$",
    };
    let line: String = words.join(" ").chars().map(escape).collect();
    ["/usr/bin/pgrep", "-f", &format!("^{line}{end}")].map(String::from).into()
}
