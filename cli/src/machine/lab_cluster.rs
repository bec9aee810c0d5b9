//! Sets a machine up for a lab's own cluster, whose people have accounts only at their desks.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, bail, ensure};
use gpun_depot::sandbox::{SYSTEM_PATH, find_program};
use gpun_proto::client::own_address;

use super::links;
use crate::{cluster, getent, out::complain};

/// Slurm's own is 6817.
const PORT: u16 = 7817;

const LINKS_FOLDER: &str = "/usr/local/bin";

/// Returns a configuration with what a lab needs. It keeps the values that `config` has, and its comments.
pub(crate) fn configure(config: &str, address: Option<&str>, host: &str) -> anyhow::Result<String> {
    let text = match present(config, "cluster", "open_sign_in")? {
        None => {
            with_line(config, "cluster", "# Each account on the lab's machines may submit jobs.\nopen_sign_in = true")
        }
        Some(value) if value.as_bool() == Some(true) => config.to_owned(),
        Some(value) => bail!("it has `open_sign_in = {value}`: remove that line"),
    };
    with_address(&text, address, host)
}

fn present(config: &str, table: &str, key: &str) -> anyhow::Result<Option<toml::Value>> {
    Ok(config.parse::<toml::Table>()?.get(table).and_then(|table| table.get(key)).cloned())
}

/// Returns a configuration whose controller listens on the network.
pub(crate) fn with_address(config: &str, address: Option<&str>, host: &str) -> anyhow::Result<String> {
    let mut text = config.to_owned();
    match (present(config, "controller", "link_address")?, address.map(with_port)) {
        (Some(written), Some(address)) => {
            ensure!(
                written.as_str() == Some(&address),
                "it has `link_address = {written}`: change that line, or leave --address out"
            );
        }
        (Some(_), None) => {}
        (None, address) => {
            let address = address.map_or_else(|| default_address(host), Ok)?;
            text = with_line(&text, "controller", &format!("link_address = {}", toml::Value::from(address)));
        }
    }
    Ok(text)
}

/// Adds the default port to an address that has none.
pub(crate) fn with_port(address: &str) -> String {
    if address.contains(':') { address.to_owned() } else { format!("{address}:{PORT}") }
}

/// Returns a configuration whose job ids begin at `first` or later.
pub(crate) fn with_first_job_id(config: &str, first: u32) -> anyhow::Result<String> {
    let written = present(config, "cluster", "first_job_id")?.and_then(|value| value.as_integer());
    let others: String = config.split_inclusive('\n').filter(|line| !line.trim().starts_with("first_job_id")).collect();
    Ok(with_line(&others, "cluster", &format!("first_job_id = {}", written.unwrap_or(0).max(first.into()))))
}

/// Adds a line at the beginning of a table, and the table if there is none.
fn with_line(config: &str, table: &str, line: &str) -> String {
    let header = format!("[{table}]");
    let mut lines: Vec<&str> = config.lines().collect();
    match lines.iter().position(|present| present.split('#').next().unwrap_or_default().trim() == header) {
        Some(position) => lines.insert(position + 1, line),
        None => lines.extend(["", &header, line]),
    }
    lines.join("\n") + "\n"
}

/// Prefers the machine's name, which outlasts a new address, if the name service knows it.
fn default_address(host: &str) -> anyhow::Result<String> {
    let ip =
        network_address().context("this machine is in no network: connect it, or name its address with --address")?;
    let by_name = format!("{host}:{PORT}");
    let is_in_name_service =
        !std::fs::read_to_string("/etc/hosts").unwrap_or_default().split_whitespace().any(|word| word == host)
            && getent::addresses(&by_name).iter().any(|address| address.ip() == ip);
    Ok(if is_in_name_service { by_name } else { SocketAddr::new(ip, PORT).to_string() })
}

/// Returns the address of the default route, or else of the first interface. Nothing is sent.
fn network_address() -> Option<IpAddr> {
    // This address is reserved for documentation, so only the default route leads there.
    own_address(SocketAddr::from(([192, 0, 2, 1], PORT))).ok().or_else(|| {
        let addresses =
            nix::ifaddrs::getifaddrs().ok()?.filter_map(|interface| Some(interface.address?.as_sockaddr_in()?.ip()));
        addresses.map(IpAddr::from).find(|ip| !ip.is_loopback())
    })
}

/// Returns the commands that open a TCP port with ufw, and with firewalld.
pub(crate) fn firewall_commands(port: &str) -> [String; 2] {
    [
        format!("sudo ufw allow {port}/tcp"),
        format!("sudo firewall-cmd --permanent --add-port={port}/tcp && sudo firewall-cmd --reload"),
    ]
}

/// Warns if ufw or firewalld is active, and has no rule for the port of `address`.
pub(crate) fn warn_of_firewall(address: &str) {
    let port = address.rsplit(':').next().unwrap_or_default();
    // A program that is not installed says nothing.
    let says = |program: &str, args: &[&str]| {
        let output = Command::new(program).args(args).env("LC_ALL", "C").stdin(Stdio::null()).output();
        output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
    };
    let ufw = says("ufw", &["status"]);
    let is_closed = [
        ufw.contains("Status: active") && !ufw.contains(port),
        says("firewall-cmd", &[&format!("--query-port={port}/tcp")]).trim() == "no",
    ];
    for (command, _) in firewall_commands(port).into_iter().zip(is_closed).filter(|(_, is_closed)| *is_closed) {
        complain(&format!("gpun up: the firewall keeps other machines from port {port}. To open it:\n\n  {command}\n"));
    }
}

/// Puts Slurm's commands on every user's `PATH`, unless the machine has such commands or the cluster is an experiment.
pub(crate) fn install_commands(dir: &Path, names: &[&'static str]) {
    if dir == Path::new(cluster::DEFAULT_DIR)
        && find_program("sbatch", SYSTEM_PATH).is_none()
        && let Err(error) = links::install(Path::new(LINKS_FOLDER), names)
    {
        complain(&format!("gpun: warning: cannot put sbatch and the other commands into {LINKS_FOLDER}: {error:#}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_gets_what_a_lab_needs_and_keeps_the_rest() {
        // The file and --address → the address, or a word of the error.
        let rows = [
            ("[cluster] # ours\r\nname = \"a\"\r\n", Some("ws1"), Ok("ws1:7817")),
            ("[controller]\nrest_url = \"x\"\n[[node]]\nname = \"n\"", Some("10.0.0.5:9"), Ok("10.0.0.5:9")),
            ("[controller]\nlink_address = \"ws1:1\"\n", None, Ok("ws1:1")),
            ("[controller]\nlink_address = \"ws1:1\"\n", Some("ws2"), Err("change that line")),
            ("[cluster]\nopen_sign_in = false\n", Some("ws1"), Err("remove that line")),
        ];
        for (config, address, wanted) in rows {
            match (configure(config, address, "ws1"), wanted) {
                (Ok(text), Ok(wanted)) => {
                    let tables: toml::Table = text.parse().unwrap();
                    assert_eq!(tables["controller"]["link_address"].as_str(), Some(wanted));
                    assert_eq!(tables["cluster"]["open_sign_in"].as_bool(), Some(true));
                    assert!(config.lines().all(|line| text.contains(line)), "{text}");
                    assert_eq!(configure(&text, address, "ws1").unwrap(), text);
                }
                (Err(error), Err(word)) => assert!(error.to_string().contains(word), "{error}"),
                (got, _) => panic!("{config}: {got:?}"),
            }
        }
    }
}
