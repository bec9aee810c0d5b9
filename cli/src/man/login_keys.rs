//! The keys of `[login]` in `gpunion.toml(5)`.

use super::keys::Key;

pub(super) const LOGIN: &[Key] = &[
    (
        "socket",
        "path",
        "none: the proxy is on another controller's machine",
        "The Unix socket on which the proxy reaches the dashboard. Only root may be able to write to its folder.",
    ),
    (
        "proxy_user",
        "user",
        "none; it is required",
        "The user that the proxy runs as. No other user can open the socket.",
    ),
    (
        "header",
        "text",
        "none; it is required",
        "The request header in which the proxy names the person. It counts only on this socket. The proxy must replace \
         a header of that name that a browser sends.",
    ),
    (
        "domain",
        "text",
        "none: the header holds a bare user name",
        "The header must hold NAME@DOMAIN with this domain. NAME, in lower case, is the user's name.",
    ),
    (
        "create",
        "path",
        "none: unknown people are refused",
        "A program that creates an account at a first login. The leader runs it as root for at most 20 seconds, with \
         the user's name and the header's value as arguments. /usr/lib/gpunion/create-account is an example.",
    ),
    (
        "uids",
        "list",
        "[[1000, 60000], [65536, 4294967293]]",
        "The ranges of user ids that belong to people. Other accounts cannot log in this way. Nor can root, accounts \
         whose primary group is root's, operators, proxy_user and rest_slurm_user.",
    ),
    (
        "logout_url",
        "address",
        "none",
        "Where a browser goes after a logout to end its session at the proxy, such as /oauth2/sign_out.",
    ),
    (
        "ssh_address",
        "address",
        "the dashboard's host, and port 22",
        "HOST or HOST:PORT at which people log in with the SSH keys that they have pasted into the dashboard.",
    ),
];
