//! Network partitions using namespaces. Each process runs in its own network namespace, and a bridge joins them.
//! Requires root and `ip` (package iproute2).
//!
//! A link is cut at the receiver, by a routing rule that drops the sender's packets. Neither side is notified,
//! connections stay open, and TCP retransmissions arrive once the link is restored. This needs neither netem nor a
//! firewall in the kernel.
//!
//! Names begin with `cz` and the owner's process id. [`sweep`], which runs for every new network, removes what dead
//! owners have left behind.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::{fmt, io};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::limits::NAMESPACES_MAX;
use crate::tools;

/// Prefix of all names.
const PREFIX: &str = "cz";
/// The interface of a process, within its namespace.
const INTERFACE: &str = "eth0";
/// Rules that drop come first; the kernel's own rule for local addresses, which is otherwise the first of all, comes
/// after them.
const DROP_PREFERENCE: &str = "10";
const LOCAL_PREFERENCE: &str = "100";

/// Counter that distinguishes the networks of one process.
static NETWORKS: AtomicU32 = AtomicU32::new(0);

/// Whether namespaces can be created here. If not, prints SKIPPED with the reason.
pub fn available() -> bool {
    if !tools::available(&[("ip", "iproute2")]) {
        return false;
    }
    if !rustix::process::geteuid().is_root() {
        return tools::skip("needs root, for network namespaces");
    }
    // A container may be root and still not be allowed to. The probe runs once, because all threads share its name.
    static PROBE: OnceLock<io::Result<String>> = OnceLock::new();
    let made = PROBE.get_or_init(|| {
        // A process that died with this process id may have left the name.
        let name = format!("{PREFIX}{}probe", std::process::id());
        let _ = ip(["netns", "del", &name]);
        let made = ip(["netns", "add", &name]);
        let _ = ip(["netns", "del", &name]);
        made
    });
    match made {
        Ok(_) => true,
        Err(error) => tools::skip(&format!("needs network namespaces: {error}")),
    }
}

fn ip<const N: usize>(args: [&str; N]) -> io::Result<String> {
    let program = tools::find("ip").ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::NotFound,
            "there is no `ip`: install the package iproute2",
        )
    })?;
    let output = Command::new(program).args(args).output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let words = String::from_utf8_lossy(&output.stderr).trim().to_string();
    Err(io::Error::other(format!("ip {}: {words}", args.join(" "))))
}

/// A bridge and its network namespaces, all removed when the value is dropped. The caller must first stop the processes
/// running in them.
#[derive(Debug)]
pub struct Network {
    /// Prefix of this network's names.
    name: String,
    subnet: [u8; 3],
    joined: u8,
    /// The links that are cut, as sender and receiver.
    cut: BTreeSet<(u8, u8)>,
    /// The namespaces whose cables are pulled.
    isolated: BTreeSet<u8>,
}

/// Identifies one network namespace of a `Network`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Namespace(u8);

impl fmt::Display for Namespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "namespace {}", self.0)
    }
}

impl Network {
    /// A bridge without namespaces. The caller itself is on it, too: see [`Network::gateway`].
    ///
    /// # Errors
    /// `ip` fails.
    pub fn new() -> io::Result<Network> {
        sweep();
        let number = NETWORKS.fetch_add(1, Ordering::Relaxed);
        let pid = std::process::id();
        let place = pid.wrapping_mul(31).wrapping_add(number);
        let network = Network {
            name: format!("{PREFIX}{pid}{}", letter(number)),
            subnet: [10, 200 + (place / 251 % 50) as u8, (place % 251) as u8],
            joined: 0,
            cut: BTreeSet::new(),
            isolated: BTreeSet::new(),
        };
        // From here on, dropping the network removes whatever has been created.
        let bridge = network.bridge();
        ip(["link", "add", &bridge, "type", "bridge"])?;
        let gateway = format!("{}/24", network.gateway());
        ip(["address", "add", &gateway, "dev", &bridge])?;
        ip(["link", "set", &bridge, "up"])?;
        Ok(network)
    }

    /// The interface that carries all traffic between the namespaces.
    pub fn bridge(&self) -> String {
        format!("{}br", self.name)
    }

    /// The address of the caller, which is in no namespace. Its links cannot be cut individually, but
    /// [`Network::isolate`] works.
    pub fn gateway(&self) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, 1)
    }

    /// The name of a namespace, as `ip netns` knows it.
    pub fn name(&self, namespace: Namespace) -> String {
        format!("{}{}", self.name, namespace.0)
    }

    /// The address of a namespace.
    pub fn address(&self, namespace: Namespace) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, namespace.0 + 1)
    }

    /// Adds a namespace with an address of its own.
    ///
    /// # Errors
    /// There are too many namespaces, or `ip` fails.
    pub fn join(&mut self) -> io::Result<Namespace> {
        if self.joined >= NAMESPACES_MAX {
            return Err(io::Error::other(format!(
                "a network has at most {NAMESPACES_MAX} namespaces"
            )));
        }
        self.joined += 1;
        let namespace = Namespace(self.joined);
        let name = self.name(namespace);
        let outer = self.outer(namespace);
        let address = format!("{}/24", self.address(namespace));
        ip(["netns", "add", &name])?;
        ip([
            "link", "add", &outer, "type", "veth", "peer", "name", INTERFACE, "netns", &name,
        ])?;
        ip(["link", "set", &outer, "master", &self.bridge(), "up"])?;
        ip(["-n", &name, "address", "add", &address, "dev", INTERFACE])?;
        ip(["-n", &name, "link", "set", "lo", "up"])?;
        ip(["-n", &name, "link", "set", INTERFACE, "up"])?;
        ip(["-n", &name, "rule", "add", "pref", LOCAL_PREFERENCE, "lookup", "local"])?;
        ip(["-n", &name, "rule", "del", "pref", "0"])?;
        Ok(namespace)
    }

    /// The name of the bridge's end of a namespace's cable.
    fn outer(&self, namespace: Namespace) -> String {
        format!("{}v{}", self.name, namespace.0)
    }

    /// Runs a function on a thread in a namespace, where it reaches that namespace's loopback addresses.
    ///
    /// # Errors
    /// The namespace can't be entered.
    pub fn within<T: Send>(&self, namespace: Namespace, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        let file = std::fs::File::open(format!("/var/run/netns/{}", self.name(namespace)))?;
        let enter = || move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).map(|()| work());
        let ended = std::thread::scope(|scope| scope.spawn(enter).join());
        Ok(ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?)
    }

    /// A command that runs a program in a namespace.
    pub fn command(&self, namespace: Namespace, program: impl AsRef<OsStr>) -> Command {
        // `ip` must exist, or no namespace could have been added.
        let mut command = Command::new(tools::find("ip").unwrap_or_else(|| PathBuf::from("ip")));
        command.args(["netns", "exec", &self.name(namespace)]).arg(program);
        command
    }

    /// Drops all packets from `from` to `to`. The other direction stays open.
    ///
    /// # Errors
    /// `ip` fails.
    pub fn cut(&mut self, from: Namespace, to: Namespace) -> io::Result<()> {
        if self.cut.contains(&(from.0, to.0)) {
            return Ok(());
        }
        self.rule("add", from, to)?;
        self.cut.insert((from.0, to.0));
        Ok(())
    }

    /// Restores the link from `from` to `to`.
    ///
    /// # Errors
    /// `ip` fails.
    pub fn open(&mut self, from: Namespace, to: Namespace) -> io::Result<()> {
        if !self.cut.contains(&(from.0, to.0)) {
            return Ok(());
        }
        self.rule("del", from, to)?;
        self.cut.remove(&(from.0, to.0));
        Ok(())
    }

    fn rule(&self, verb: &str, from: Namespace, to: Namespace) -> io::Result<()> {
        let name = self.name(to);
        let address = self.address(from).to_string();
        let rule = ["pref", DROP_PREFERENCE, "from", &address, "iif", INTERFACE, "blackhole"];
        let [a, b, c, d, e, f, g] = rule;
        ip(["-n", &name, "rule", verb, a, b, c, d, e, f, g]).map(drop)
    }

    /// Pulls the cable of a namespace, so that no packet enters or leaves it. Its interface loses the carrier, but
    /// processes are not notified.
    ///
    /// # Errors
    /// `ip` fails.
    pub fn isolate(&mut self, namespace: Namespace) -> io::Result<()> {
        ip(["link", "set", &self.outer(namespace), "down"])?;
        self.isolated.insert(namespace.0);
        Ok(())
    }

    /// Restores all links.
    ///
    /// # Errors
    /// `ip` fails.
    pub fn heal(&mut self) -> io::Result<()> {
        for (from, to) in self.cut.clone() {
            self.open(Namespace(from), Namespace(to))?;
        }
        for number in self.isolated.clone() {
            ip(["link", "set", &self.outer(Namespace(number)), "up"])?;
            self.isolated.remove(&number);
        }
        Ok(())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // A deletion fails only if the object was never created.
        for number in 1..=self.joined {
            let _ = ip(["netns", "del", &self.name(Namespace(number))]);
            let _ = ip(["link", "del", &self.outer(Namespace(number))]);
        }
        let _ = ip(["link", "del", &self.bridge()]);
    }
}

/// Encodes a network's number as a letter, to separate it from the process id.
fn letter(number: u32) -> char {
    char::from(b'a' + (number % 26) as u8)
}

/// Parses the owner's process id from one of our names.
fn owner(name: &str) -> Option<u32> {
    let rest = name.strip_prefix(PREFIX)?;
    let end = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
    rest[..end].parse().ok()
}

/// Removes namespaces and interfaces whose owners are dead. Returns their number.
pub fn sweep() -> usize {
    let dead = |name: &String| owner(name).is_some_and(|pid| !PathBuf::from(format!("/proc/{pid}")).exists());
    let names = |dir: &str| -> Vec<String> {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(dead)
            .collect()
    };
    let namespaces = names("/run/netns");
    let gone = namespaces
        .iter()
        .filter(|name| ip(["netns", "del", name]).is_ok())
        .count();
    // The kernel removes the cables a moment after their namespaces.
    let links = names("/sys/class/net");
    gone + links.iter().filter(|name| ip(["link", "del", name]).is_ok()).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_name_identifies_its_owner() {
        assert_eq!(owner("cz123a4"), Some(123));
        assert_eq!(owner("cz77abr"), Some(77));
        assert_eq!(owner("czech"), None);
        assert_eq!(owner("eth0"), None);
    }

    #[test]
    fn names_fit_interface_name_limit() {
        // The kernel limits interface names to 15 bytes, and process ids to 4194304.
        let network = Network {
            name: format!("{PREFIX}4194304{}", letter(25)),
            subnet: [10, 200, 0],
            joined: 0,
            cut: BTreeSet::new(),
            isolated: BTreeSet::new(),
        };
        assert!(network.outer(Namespace(NAMESPACES_MAX)).len() <= 15);
        assert!(network.bridge().len() <= 15);
    }
}
