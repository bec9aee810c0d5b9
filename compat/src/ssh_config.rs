//! The lines for `~/.ssh/config`, which `gpun ssh-config` prints and the dashboard shows.

/// This setting prefers AES, which processors have instructions for, to OpenSSH's default cipher.
pub const CIPHERS: &str = "Ciphers=aes256-gcm@openssh.com,chacha20-poly1305@openssh.com";

/// Returns the entry for the hosts `gpun-N`. `gpun` is the command line that runs that program in the cluster.
pub fn job_hosts(cluster: &str, user: &str, gpun: &str) -> String {
    // The name goes into `HostKeyAlias`. All jobs of a user in one cluster share a host key, so one entry in
    // `known_hosts` serves every `gpun-N`.
    let cluster = cluster.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    // The text begins with a line feed, because the file to which it is appended may not end with one.
    format!(
        "\nHost gpun-*\n  User {user}\n  ProxyCommand {gpun} ssh --stdio %n\n  HostKeyAlias gpun-{cluster}-{user}\n  \
         StrictHostKeyChecking accept-new\n  ServerAliveInterval 0\n  {}\n",
        CIPHERS.replace('=', " ")
    )
}
