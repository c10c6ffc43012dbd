//! Selects the cluster to connect to: from flags, then the environment, then the context, then the local agent (socket
//! first).
//!
//! A context holds several addresses, so that commands keep working when a node is down.

use std::collections::BTreeMap;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leaseward_os::{Durability, Replacement};
use leaseward_raft::net::connector::Connector;
use leaseward_raft::net::transport::Transport;
use leaseward_raft::tls::tokens::Secret;
use leaseward_raft::tls::{ClientTls, Tls, TlsFiles};
use leaseward_state::tls::TlsMode;
use leaseward_state::{Code, value};
use serde::{Deserialize, Serialize};

use crate::args::Global;
use crate::output::diagnostic::Diagnostic;
use crate::settings::{SOCKET, Settings, UNIT_CONFIG};

/// The API of a node on this machine.
pub(super) const DEFAULT_API: &str = "127.0.0.1:7420";

/// The cluster to connect to.
#[derive(Debug, Clone, Default)]
pub(crate) struct Target {
    /// Addresses of APIs, `host:port` or `unix:/path`, nearest first.
    pub(crate) api: Vec<String>,
    /// Those that the user wrote with `http://`, and so allows the token to reach in clear.
    pub(crate) written_as_http: Vec<String>,
    /// The access token.
    pub(crate) token: Option<String>,
    /// The timeout of a request.
    pub(crate) timeout: Duration,
    /// The CA file and what it trusts. Without it, connections are not encrypted.
    pub(crate) ca: Option<(PathBuf, ClientTls)>,
    /// Whether the user listed the addresses, so that they might belong to different clusters.
    pub(crate) is_listed: bool,
}

/// The contexts file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Contexts {
    /// The context that is used if none is named.
    pub(crate) current: Option<String>,
    /// By name.
    pub(crate) contexts: BTreeMap<String, Context>,
}

/// The saved addresses and credential files of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Context {
    /// Addresses of APIs, `host:port`.
    pub(crate) api: Vec<String>,
    /// The file with the access token.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::value::optional_path")]
    pub(crate) token_file: Option<PathBuf>,
    /// The file with the cluster's CA certificate. It turns on TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::value::optional_path")]
    pub(crate) ca_file: Option<PathBuf>,
}

impl Contexts {
    /// Returns the file's path.
    pub(crate) fn path() -> PathBuf {
        let base = crate::value::user_directory("XDG_CONFIG_HOME", ".config").unwrap_or_else(|| PathBuf::from("/etc"));
        base.join("leaseward").join("contexts.toml")
    }

    /// Reads the file. A missing file counts as empty.
    pub(crate) fn load() -> Result<Self, Diagnostic> {
        let path = Self::path();
        match leaseward_os::read_text(&path) {
            Ok(text) => crate::settings::file::parse(&text, path.display(), "fix or delete the file"),
            // Falling back to the local agent would send the command to another cluster than the selected one.
            Err(error) if path.is_file() => {
                Err(Diagnostic::new(Code::LocalFile, format!("cannot read {}: {error}", path.display()))
                    .hint("fix or delete the file, or use --addr"))
            }
            Err(_) => Ok(Self::default()),
        }
    }

    /// Writes the file.
    pub(crate) fn save(&self) -> Result<(), Diagnostic> {
        let path = Self::path();
        let failed =
            |error: String| Diagnostic::new(Code::LocalFile, format!("cannot write {}: {error}", path.display()));
        if let Some(dir) = path.parent() {
            std::fs::create_dir_all(dir).map_err(|error| failed(error.to_string()))?;
        }
        let text = toml::to_string_pretty(self).map_err(|error| failed(error.to_string()))?;
        Replacement::new(&path, Durability::Atomic).write(text.as_bytes()).map_err(|error| failed(error.to_string()))
    }
}

impl Context {
    /// Returns the addresses and files in effect, and whether the user chose the addresses. It reads no credentials.
    pub(crate) fn effective(global: &Global) -> Result<(Self, bool), Diagnostic> {
        let chosen = match &global.addr {
            Some(addresses) => Some(at(addresses, global)),
            None => selected(global)?,
        };
        let is_listed = chosen.is_some();
        let mut context = chosen.unwrap_or_else(local);
        let is_socket = |address: &String| address.trim().starts_with("unix:");
        if context.api.iter().all(is_socket) {
            // The socket is the way back in after a token is lost.
            context.token_file.take_if(|file| !file.exists());
        } else if global.addr.is_none()
            && is_listed
            && context.ca_file.is_some()
            && global.token_file.as_ref().or(global.ca_file.as_ref()).is_some()
        {
            // The socket would ignore the credentials that the user chose.
            context.api.retain(|address| !is_socket(address));
        }
        context.ca_file = global.ca_file.clone().or(context.ca_file);
        context.token_file = global.token_file.clone().or(context.token_file);
        Ok((context, is_listed))
    }
}

impl Target {
    /// Returns the cluster that the flags, the environment and the contexts file mean.
    pub(crate) fn resolve(global: &Global) -> Result<Self, Diagnostic> {
        let (context, is_listed) = Context::effective(global)?;
        let ca = context.ca_file.map(|file| read_ca_file(&file).map(|trusted| (file, trusted))).transpose()?;
        if ca.is_none() && context.api.iter().any(|address| is_https(address)) {
            return Err(Diagnostic::new(Code::BadValue, "an https address needs the cluster's CA certificate")
                .hint("--ca-file FILE      a copy of /var/lib/leaseward/tls/ca.pem from any machine of the cluster"));
        }
        let token = context.token_file.map(|file| token(&file)).transpose()?;
        let api = endpoints(&context.api)?;
        let is_http = |address: &&String| address.trim().to_ascii_lowercase().starts_with("http://");
        let written_as_http =
            context.api.iter().filter(is_http).map(|address| value::without_scheme(address).to_owned()).collect();
        Ok(Self {
            api,
            written_as_http,
            token,
            timeout: global.timeout,
            ca,
            is_listed: is_listed && context.api.len() > 1,
        })
    }

    /// Returns how to connect to the peer port. Without a token, a user who can read this node's key acts as the node.
    pub(crate) fn connector(&self) -> Connector {
        let Some((file, trusted)) = &self.ca else { return Transport::PlainAnywhere.into() };
        let dir = file.parent().filter(|_| self.token.is_none());
        match dir.and_then(|dir| Tls::open(TlsFiles::in_dir(dir), false).ok()).filter(|tls| tls.credentials().is_some())
        {
            Some(tls) => Connector::Machine(tls),
            None => Connector::Program(trusted.clone(), self.token.clone().map(Secret)),
        }
    }
}

/// Returns the named or the current context, if there is one.
fn selected(global: &Global) -> Result<Option<Context>, Diagnostic> {
    let mut contexts = Contexts::load()?;
    let Some(name) = global.context.clone().or(contexts.current) else { return Ok(None) };
    contexts.contexts.remove(&name).map(Some).ok_or_else(|| {
        Diagnostic::new(Code::NotFound, format!("there is no context `{name}`"))
            .hint("leaseward context ls      list contexts")
    })
}

/// Returns the context for `--addr`. The credentials of a context with a CA apply to any address, because only that
/// cluster's nodes pass the handshake and see the token.
fn at(addresses: &str, global: &Global) -> Context {
    let inherits = global.ca_file.is_none() && !addresses.trim().starts_with("http://");
    let secured = selected(global).ok().flatten().filter(|context| inherits && context.ca_file.is_some());
    Context { api: addresses.split(',').map(|one| one.trim().to_owned()).collect(), ..secured.unwrap_or_default() }
}

/// The agent of this machine: by its socket if there is one, then by its port.
fn local() -> Context {
    let socket = std::env::var_os("LEASEWARD_SOCKET")
        .filter(|path| !path.is_empty())
        .map_or_else(|| PathBuf::from(SOCKET), PathBuf::from);
    let exists = std::fs::metadata(&socket).is_ok_and(|found| found.file_type().is_socket());
    let socket = exists.then(|| format!("unix:{}", socket.display()));
    let settings = Settings::read(Path::new(UNIT_CONFIG)).unwrap_or_default();
    let files = settings.tls_files();
    let uses_tls = settings.expects_certificate() && !settings.tls.plain
        || files.trust().is_ok_and(|trust| trust.mode >= TlsMode::Prefer);
    let ca_file = Some(files.ca).filter(|ca| uses_tls && ca.exists());
    Context { api: socket.into_iter().chain([DEFAULT_API.to_owned()]).collect(), token_file: None, ca_file }
}

/// Reads a CA file.
fn read_ca_file(file: &Path) -> Result<ClientTls, Diagnostic> {
    ClientTls::from_ca_file(file).map_err(|error| match file.metadata() {
        Ok(found) if found.is_file() && found.len() == 0 => Diagnostic::from(error)
            .cause("the file is empty; with `cert ca > FILE`, the shell empties it before the command can read it")
            .hint("copy /var/lib/leaseward/tls/ca.pem from a node, and update it with `leaseward cert ca --to FILE`"),
        Err(missing) if missing.kind() == std::io::ErrorKind::NotFound => Diagnostic::from(error)
            .hint("--ca-file FILE      a copy of /var/lib/leaseward/tls/ca.pem from any machine of the cluster")
            .hint("leaseward explain LW0428      if this machine has lost its data directory"),
        _ => error.into(),
    })
}

/// Reads an access token.
fn token(file: &Path) -> Result<String, Diagnostic> {
    let failed = |reason: String| {
        Diagnostic::new(Code::LocalFile, format!("cannot read the token in {}: {reason}", file.display()))
            .hint("leaseward token create NAME --role ROLE --to FILE      create a token")
    };
    let text = leaseward_os::read_text(file).map_err(|error| failed(error.to_string()))?;
    let token = text.trim();
    match token.starts_with(leaseward_http::access::TOKEN_PREFIX) && token.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(token.to_owned()),
        false => Err(failed("the file does not contain a valid token".into())),
    }
}

/// Returns where to connect for some API addresses. An invalid address is an error only if no other remains.
pub(crate) fn endpoints(addresses: &[String]) -> Result<Vec<String>, Diagnostic> {
    let (mut endpoints, mut invalid) = (Vec::new(), None);
    for text in addresses {
        let bare = value::without_scheme(text);
        // A reverse proxy may serve the API below a path, or on the port of HTTP or HTTPS.
        let authority = bare.split('/').next().and_then(|part| part.rsplit('@').next()).unwrap_or(bare);
        match value::address(authority, value::API_PORT) {
            _ if bare.starts_with("unix:") => endpoints.push(bare.to_owned()),
            Ok(full) if full != authority && authority == bare && !text.contains("://") => {
                endpoints.extend([full, bare.to_owned()]);
            }
            Ok(_) => endpoints.push(bare.to_owned()),
            Err(_) => invalid = value::address(text, value::API_PORT).err(),
        }
    }
    match invalid {
        Some(error) if endpoints.is_empty() => {
            Err(Diagnostic::new(Code::BadValue, error.to_string()).hint("correct --addr or the context"))
        }
        _ => Ok(endpoints),
    }
}

/// Returns whether an address asks for TLS, however it is spelled.
pub(crate) fn is_https(address: &str) -> bool {
    address.trim().to_ascii_lowercase().starts_with("https://")
}
