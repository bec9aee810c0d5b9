//! Chooses where an image is asked for, and with whose login.
//!
//! The routes are tried in this order, and the failure of the last one decides what happens:
//!
//! | route | login | who may use what it shows |
//! | --- | --- | --- |
//! | the registry's mirror | the site's for the mirror, if there is one | as in one of the rows below |
//! | the registry | the site's | everyone, but only if the image is also shown without a login |
//! | the registry | the user's | this user |
//! | the registry, if the user has no login | – | everyone |
//!
//! The operators can list repositories as `shared` for a site's login. Everyone may use those, and that login then
//! comes last, in place of the anonymous route. A user's login is never sent to a mirror.

use gpun_depot::name::Name;

use super::ImageStore;
use crate::{
    registry::{Cause, Endpoint, HttpClient, ImageError, Login, Repository},
    settings::{Settings, SiteLogin},
};

/// Whose login a route uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Anonymous,
    User,
    /// The site's login, for a repository that it shares with all users.
    SiteShared,
    /// The site's login, which may see private images that users must not get.
    SiteIfPublic,
}

/// A repository at one host, as one login sees it.
pub(super) struct Route {
    pub repository: Repository,
    pub access: Access,
    pub is_mirror: bool,
}

/// The routes to one repository for one user.
pub(super) struct Routes {
    earlier: Vec<Route>,
    pub last: Route,
}

impl Routes {
    /// Calls `attempt` for one route after the other, until one succeeds.
    pub(crate) fn first_success<T>(&self, attempt: impl Fn(&Route) -> Result<T, ImageError>) -> Result<T, ImageError> {
        let mut mirror_error = None;
        for route in &self.earlier {
            let error = match attempt(route) {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let is_mirror = route.is_mirror;
            tracing::warn!(%error, access = ?route.access, is_mirror, "cannot get an image; trying the next route");
            // An error of such a login could tell the user that a private image exists.
            if route.is_mirror && route.access != Access::SiteIfPublic {
                mirror_error = Some(error);
            }
        }
        attempt(&self.last).map_err(|error| match mirror_error {
            Some(mirror_error) => ImageError { text: format!("the mirror failed: {mirror_error}; {error}"), ..error },
            None => error,
        })
    }

    /// Adds to a failure of the last route what it means for the user.
    pub(super) fn explain(&self, error: ImageError, registry: &str) -> ImageError {
        let advice = match (error.cause, self.last.access) {
            (Cause::Denied, Access::Anonymous) => {
                format!("there is no such image, or it needs `gpun login {registry}`")
            }
            (Cause::Denied, Access::User) => "there is no such image, or your login has no access to it".to_owned(),
            (Cause::Denied, _) => "there is no such image, or the site's login has no access to it".to_owned(),
            (Cause::Missing, _) => "there is no such image or tag".to_owned(),
            _ => return error,
        };
        ImageError::new(error.cause, format!("{error}: {advice}"))
    }
}

impl ImageStore {
    /// Returns the address of a registry, unless the cluster does not allow it.
    pub(super) fn endpoint_of(&self, registry: &str) -> Result<Endpoint, ImageError> {
        self.settings.get().endpoint_of(registry).map_err(|why| ImageError::new(Cause::Other, why))
    }

    /// Returns the routes to the repository of `name`. Fails if the cluster does not allow its registry.
    pub(super) fn routes(&self, name: &Name, login: &Login) -> Result<Routes, ImageError> {
        let registry = self.endpoint_of(&name.registry)?;
        let settings = self.settings.get();
        let builder = RouteBuilder { http: HttpClient::new(self.runtime.clone())?, settings: &settings, name };
        let mut earlier = Vec::new();
        if let Some(mirror) = settings.mirror_of(&name.registry) {
            let route = builder.site_route(&mirror).unwrap_or_else(|| builder.own_route(&mirror, &Login::default()));
            earlier.push(Route { is_mirror: true, ..route });
        }
        let own = builder.own_route(&registry, login);
        match builder.site_route(&registry) {
            Some(site) if site.access == Access::SiteShared => {
                if own.access == Access::User {
                    earlier.push(own);
                }
                Ok(Routes { earlier, last: site })
            }
            site => {
                earlier.extend(site);
                Ok(Routes { earlier, last: own })
            }
        }
    }
}

struct RouteBuilder<'a> {
    http: HttpClient,
    settings: &'a Settings,
    name: &'a Name,
}

impl RouteBuilder<'_> {
    fn route(&self, endpoint: &Endpoint, login: Login, access: Access) -> Route {
        let repository = Repository::new(&self.http, endpoint, &self.name.repository, login);
        Route { repository, access, is_mirror: false }
    }

    fn own_route(&self, endpoint: &Endpoint, login: &Login) -> Route {
        let access = if login.is_anonymous() { Access::Anonymous } else { Access::User };
        self.route(endpoint, login.clone(), access)
    }

    /// Returns the route with the site's login for this host, if there is one and its password can be read.
    fn site_route(&self, endpoint: &Endpoint) -> Option<Route> {
        let site = self.settings.login_for(endpoint)?;
        let is_shared = site.shares(&endpoint.path_of(&self.name.repository));
        let access = if is_shared { Access::SiteShared } else { Access::SiteIfPublic };
        Some(self.route(endpoint, read_login(site)?, access))
    }
}

/// Reads the password for each use, so that it can be changed without a restart.
fn read_login(site: &SiteLogin) -> Option<Login> {
    match std::fs::read_to_string(&site.password_file) {
        Ok(text) => Some(Login { user: site.user.clone(), password: text.trim().to_owned() }),
        Err(error) => {
            let path = site.password_file.display();
            tracing::error!(%path, %error, "cannot read the password of the site's login; continuing without it");
            None
        }
    }
}
