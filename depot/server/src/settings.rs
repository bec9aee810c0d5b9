//! The `[depot]` table of `gpunion.toml`.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use gpun_depot::{
    bucket::S3_SCHEME,
    name::{self, Name},
};
use parking_lot::Mutex;
use serde::Deserialize;

use super::{
    catalog::{explain, objects::Objects, read_mark},
    registry::Endpoint,
};

/// The defaults of `user_gib` and `images_gib` on a disk that is large enough.
const USER_GIB_MAX: f64 = 100.0;
const IMAGES_GIB_MAX: f64 = 500.0;

/// The depot's settings. Every key may be left out, and a size in GiB may have a fraction.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// `None` means `depot` in the cluster's folder.
    pub folder: Option<PathBuf>,
    /// The shared folder or `s3://BUCKET/PREFIX` that has the depot in place of `folder`.
    pub store: Option<String>,
    /// The bucket's endpoint and keys. They are not in `gpunion.toml`, because users can read that file.
    pub store_options_file: Option<PathBuf>,
    /// The store from which the depot moves into `store`.
    pub former_store: Option<String>,
    pub former_store_options_file: Option<PathBuf>,
    /// Where releases 0.4 and 0.5 have kept a copy of the depot. That place is now its store.
    pub copy: Option<String>,
    pub copy_options_file: Option<PathBuf>,
    /// The only registries that the depot dials. One that begins with `http://` is reached without TLS.
    pub registries: Vec<String>,
    /// For a registry, the address of a mirror that is asked first.
    pub mirrors: BTreeMap<String, String>,
    /// For the host of a registry or a mirror, the site's own login.
    pub logins: BTreeMap<String, SiteLogin>,
    /// The image of sealed jobs that name none.
    pub default_image: String,
    /// The image of jobs whose `--env` is a virtual environment on the submitting machine's own Python.
    pub env_image: Option<String>,
    /// The largest workspace that may be submitted.
    pub workspace_gib: f64,
    /// Most files in a workspace that is submitted.
    pub workspace_files: u64,
    /// Larger results wait for `gpun workspace pull`.
    pub results_gib: f64,
    /// The quota of each user. `None` leaves it to [`Settings::fit_to_disk`].
    pub user_gib: Option<f64>,
    /// The room for all images from registries together. `None` leaves it to [`Settings::fit_to_disk`].
    pub images_gib: Option<f64>,
    /// If no sync agent has taken a job's results within this time, the job ends and the results wait for a pull.
    pub deliver_within_s: u64,
}

/// The settings of a running depot, which `gpun reload` can replace.
pub struct CurrentSettings(Mutex<Arc<Settings>>);

impl CurrentSettings {
    pub(crate) fn new(settings: Settings) -> Self {
        Self(Mutex::new(Arc::new(settings)))
    }

    pub(crate) fn get(&self) -> Arc<Settings> {
        self.0.lock().clone()
    }

    pub(crate) fn set(&self, settings: Settings) {
        *self.0.lock() = Arc::new(settings);
    }
}

/// A login that the depot uses for all users, above all for its higher limit of pulls.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SiteLogin {
    pub user: String,
    /// The password is not in `gpunion.toml`, because users can read that file.
    pub password_file: PathBuf,
    /// The private repositories that every user may use through this login. A final `*` matches any rest of a name.
    #[serde(default)]
    pub shared: Vec<String>,
}

impl SiteLogin {
    pub fn shares(&self, repository: &str) -> bool {
        self.shared.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some(start) => repository.starts_with(start),
            None => repository == pattern,
        })
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            folder: None,
            store: None,
            store_options_file: None,
            former_store: None,
            former_store_options_file: None,
            copy: None,
            copy_options_file: None,
            registries: ["docker.io", "ghcr.io", "nvcr.io", "quay.io"].map(str::to_owned).into(),
            mirrors: BTreeMap::new(),
            logins: BTreeMap::new(),
            default_image: "buildpack-deps:24.04".to_owned(),
            env_image: None,
            workspace_gib: 2.0,
            workspace_files: 50_000,
            results_gib: 20.0,
            user_gib: None,
            images_gib: None,
            deliver_within_s: 3600,
        }
    }
}

/// Converts a size of the settings to bytes.
pub fn bytes(gib: f64) -> u64 {
    (gib * f64::from(1 << 30)) as u64
}

impl Settings {
    /// Fills in the sizes that the site has left out: a quarter of the disk for each user, and half for the images.
    pub(super) fn fit_to_disk(&mut self, disk_bytes: u64) {
        // A store and some network file systems do not tell their size.
        if disk_bytes == 0 {
            return;
        }
        let disk_gib = disk_bytes as f64 / f64::from(1 << 30);
        self.user_gib.get_or_insert(USER_GIB_MAX.min(disk_gib / 4.0));
        self.images_gib.get_or_insert(IMAGES_GIB_MAX.min(disk_gib / 2.0));
    }

    pub fn user_bytes(&self) -> u64 {
        bytes(self.user_gib.unwrap_or(USER_GIB_MAX))
    }

    pub(crate) fn images_bytes(&self) -> u64 {
        bytes(self.images_gib.unwrap_or(IMAGES_GIB_MAX))
    }

    /// Checks the values. The error names the key that is wrong.
    pub fn check(&self) -> Result<(), String> {
        if self.folder.as_ref().is_some_and(|folder| folder.is_relative()) {
            return Err("depot.folder is not an absolute path".to_owned());
        }
        if [bytes(self.workspace_gib), bytes(self.results_gib), self.user_bytes(), self.images_bytes()].contains(&0) {
            return Err("sizes in [depot] must be above 0".to_owned());
        }
        for (key, image) in [("default_image", Some(&self.default_image)), ("env_image", self.env_image.as_ref())] {
            // Like `--container-image`, these may name a file or folder on the submitting machine.
            if let Some(image) = image.filter(|image| !image.starts_with('/')) {
                Name::parse(image).map_err(|why| format!("depot.{key}: {why}; a file needs an absolute path"))?;
            }
        }
        check_place("store", self.store.as_deref(), self.store_options_file.as_deref())?;
        check_place("copy", self.copy.as_deref(), self.copy_options_file.as_deref())?;
        check_place("former_store", self.former_store.as_deref(), self.former_store_options_file.as_deref())?;
        if self.store.is_some() && self.copy.is_some() {
            return Err("depot.store replaces depot.copy: remove that key, or rename it to former_store".to_owned());
        }
        if let Some(former) = &self.former_store
            && self.store.as_ref().is_none_or(|store| Path::new(store) == Path::new(former))
        {
            return Err("depot.former_store needs another place in depot.store, into which the depot moves".to_owned());
        }
        if let (Some(store), Some(folder)) = (&self.store, &self.folder)
            && Path::new(store).starts_with(folder)
        {
            return Err(
                "depot.store is inside depot.folder, which is no longer needed afterwards: choose another".to_owned()
            );
        }
        for (registry, mirror) in &self.mirrors {
            if self.endpoint_of(&name::registry(registry)).is_err() {
                return Err(format!("depot.mirrors names {registry}, which is not in depot.registries"));
            }
            Endpoint::parse(mirror).map_err(|why| format!("depot.mirrors of {registry}: {why}"))?;
        }
        for (host, login) in &self.logins {
            self.check_login(host, login).map_err(|why| format!("depot.logins of {host}: {why}"))?;
        }
        Ok(())
    }

    /// Returns the place that has the depot, or into which it moves.
    pub fn store_location(&self) -> Option<&str> {
        self.store.as_deref().or(self.copy.as_deref())
    }

    pub(crate) fn open_store(&self) -> io::Result<Objects> {
        let location = self.store_location().ok_or_else(|| io::Error::other("`store` in [depot] is not set"))?;
        Objects::open(location, self.options_file())
    }

    fn options_file(&self) -> Option<&Path> {
        self.store_options_file.as_deref().or(self.copy_options_file.as_deref())
    }

    /// Returns true if the store would now be opened with another endpoint or key.
    pub(crate) fn has_new_options(&self, open: &Objects) -> bool {
        self.store_location() == Some(&open.location) && self.options_file().is_some_and(|file| open.differs_from(file))
    }

    /// Opens the former store while that has this mark, and else the store.
    pub(crate) fn open_store_of(&self, cluster: u64) -> io::Result<Objects> {
        let store = self.open_store();
        let Some(location) = &self.former_store else { return store };
        // Either may be away while the other has the depot.
        if store.as_ref().is_ok_and(|store| read_mark(store).is_ok_and(|mark| mark == Some(cluster))) {
            return store;
        }
        let former = Objects::open(location, self.former_store_options_file.as_deref())?;
        let mark = read_mark(&former).map_err(|error| explain(&former, error))?;
        if mark == Some(cluster) { Ok(former) } else { store }
    }

    fn check_login(&self, host: &str, login: &SiteLogin) -> Result<(), &'static str> {
        let mut dialled = self.registries.iter().chain(self.mirrors.values());
        if !dialled.any(|address| is_same_host(address, host)) {
            return Err("the host is neither in depot.registries nor a mirror");
        }
        if login.user.is_empty() {
            return Err("user is empty");
        }
        if login.password_file.is_relative() {
            return Err("password_file is not an absolute path");
        }
        if login.shared.iter().any(|pattern| pattern.strip_suffix('*').unwrap_or(pattern).contains('*')) {
            return Err("a name in shared may have `*` only at its end");
        }
        Ok(())
    }

    /// Returns the address at which to dial a registry, or a text for the user if the registry is not allowed.
    pub(super) fn endpoint_of(&self, registry: &str) -> Result<Endpoint, String> {
        match self.registries.iter().find(|entry| name::registry(entry) == registry) {
            Some(entry) if entry.starts_with("http://") => Endpoint::parse(&format!("http://{registry}")),
            Some(_) => Endpoint::parse(registry),
            None => Err(format!(
                "this cluster does not allow images from {registry}: `registries` in [depot] of gpunion.toml lists {}",
                self.registries.join(", ")
            )),
        }
    }

    pub(super) fn mirror_of(&self, registry: &str) -> Option<Endpoint> {
        let (_, mirror) = self.mirrors.iter().find(|(key, _)| name::registry(key) == registry)?;
        Endpoint::parse(mirror).ok()
    }

    pub(super) fn login_for(&self, endpoint: &Endpoint) -> Option<&SiteLogin> {
        let (_, login) = self.logins.iter().find(|(host, _)| is_same_host(host, &endpoint.host()))?;
        Some(login)
    }
}

/// Checks the key that names a folder or a bucket, and the one with the bucket's options.
fn check_place(key: &str, place: Option<&str>, options_file: Option<&Path>) -> Result<(), String> {
    let bucket = place.and_then(|place| place.strip_prefix(S3_SCHEME));
    let file_key = format!("depot.{key}_options_file");
    if place.is_some_and(|place| !place.starts_with('/')) && bucket.is_none_or(str::is_empty) {
        return Err(format!("depot.{key} is neither the absolute path of a folder nor s3://BUCKET/PREFIX"));
    }
    if bucket.is_some_and(|bucket| bucket.contains('@')) {
        return Err(format!("depot.{key} must not hold a login, because users can read it: use {file_key}"));
    }
    match (bucket, options_file) {
        (Some(_), None) => Err(format!("depot.{key} is a bucket, so {file_key} must name a file with its keys")),
        (None, Some(_)) => Err(format!("{file_key} has no effect unless depot.{key} is s3://BUCKET/PREFIX")),
        (_, Some(file)) if file.is_relative() => Err(format!("{file_key} is not an absolute path")),
        _ => Ok(()),
    }
}

/// Compares the hosts of two addresses. An endpoint's host lacks the port if that is the default of its scheme.
fn is_same_host(first: &str, second: &str) -> bool {
    let [first, second] = [first, second].map(name::registry);
    without_default_port(&first) == without_default_port(&second)
}

fn without_default_port(host: &str) -> &str {
    host.strip_suffix(":443").or(host.strip_suffix(":80")).unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Settings, String> {
        let settings: Settings = toml::from_str(text).map_err(|error| error.to_string())?;
        settings.check()?;
        Ok(settings)
    }

    #[test]
    fn a_mirror_and_a_login_are_found_under_any_name_of_their_host() {
        let settings = parse(
            "mirrors.'index.docker.io' = 'https://Cache.example:443/hub'\n\
             logins.'docker.io' = { user = 'hub', password_file = '/a', shared = ['lab/*', 'one/tool'] }\n\
             logins.'cache.example:443' = { user = 'cache', password_file = '/b' }",
        )
        .unwrap();
        assert_eq!(settings.login_for(&settings.mirror_of("docker.io").unwrap()).unwrap().user, "cache");
        assert!(settings.mirror_of("ghcr.io").is_none());
        assert!(settings.login_for(&settings.endpoint_of("ghcr.io").unwrap()).is_none());
        let login = settings.login_for(&settings.endpoint_of("docker.io").unwrap()).unwrap();
        let repositories = ["lab/a/b", "one/tool", "one/tool2", "lab2/a"];
        assert_eq!(repositories.map(|repository| login.shares(repository)), [true, true, false, false]);
    }

    #[test]
    fn sizes_that_are_left_out_follow_the_disk() {
        let rows = [("", 40, [10, 20]), ("", 4000, [100, 500]), ("", 0, [100, 500]), ("user_gib = 70", 40, [70, 20])];
        for (text, disk_gib, expected) in rows {
            let mut settings = parse(text).unwrap();
            settings.fit_to_disk(disk_gib << 30);
            assert_eq!([settings.user_bytes() >> 30, settings.images_bytes() >> 30], expected, "{text} {disk_gib}");
        }
    }

    #[test]
    fn the_default_image_may_be_a_file() {
        assert_eq!(parse("default_image = '/srv/base.tar'").unwrap().default_image, "/srv/base.tar");
        assert!(parse("default_image = './base.tar'").unwrap_err().contains("a file needs an absolute path"));
    }

    #[test]
    fn a_store_or_copy_is_a_folder_or_a_bucket_with_its_keys_elsewhere() {
        for text in ["copy = '/c'", "copy = 's3://b/p'\ncopy_options_file = '/k'", "env_image = 'python:3.12'"] {
            parse(text).unwrap();
        }
        let rows = [
            ("copy = 'c'", "neither"),
            ("copy = 's3://'", "neither"),
            ("copy = 'gs://b'", "neither"),
            ("copy = 's3://b'", "must name a file"),
            ("copy = 's3://key:secret@b'\ncopy_options_file = '/k'", "must not hold a login"),
            ("copy = 's3://b'\ncopy_options_file = 'k'", "absolute"),
            ("copy = '/c'\ncopy_options_file = '/k'", "no effect"),
            ("store = 's3://b'", "depot.store_options_file must name a file"),
            ("store = '/s'\ncopy = '/c'", "replaces depot.copy"),
            ("former_store = '/s'", "needs another place"),
            ("former_store = '/s'\nstore = '/s/'", "needs another place"),
            ("store = '/d/s'\nfolder = '/d'", "inside depot.folder"),
            ("env_image = 'not a name'", "depot.env_image"),
        ];
        for (text, words) in rows {
            let error = parse(text).unwrap_err();
            assert!(error.contains(words), "{text}: {error}");
        }
    }

    #[test]
    fn a_mirror_or_login_that_would_have_no_effect_is_refused() {
        let rows = [
            ("mirrors.'hub.example' = 'cache'", "not in depot.registries"),
            ("mirrors.'docker.io' = 'ftp://cache'", "not a valid address"),
            ("logins.'hub.example' = { user = 'a', password_file = '/a' }", "nor a mirror"),
            ("logins.'docker.io' = { user = '', password_file = '/a' }", "user is empty"),
            ("logins.'docker.io' = { user = 'a', password_file = 'a' }", "absolute"),
            ("logins.'docker.io' = { user = 'a', password = 'a' }", "password_file"),
            ("logins.'docker.io' = { user = 'a', password_file = '/a', shared = ['*/a'] }", "only at its end"),
        ];
        for (text, words) in rows {
            let error = parse(text).unwrap_err();
            assert!(error.contains(words), "{text}: {error}");
        }
    }
}
