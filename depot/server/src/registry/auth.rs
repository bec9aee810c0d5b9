//! Answers a registry's challenges: with the password itself, or with a token from the service that the registry names.

use reqwest::{RequestBuilder, Response, StatusCode, Url, header::WWW_AUTHENTICATE};
use serde_json::Value;

use super::{Cause, ImageError, Query, Repository, endpoint::host_of, error::Responder};

const TOKEN_MAX_BYTES: u64 = 256 << 10;

/// Credentials for a registry. The depot never writes them to disk.
#[derive(Clone, Default)]
pub(crate) struct Login {
    /// An empty name means anonymous access.
    pub user: String,
    /// A password or an access token.
    pub password: String,
}

impl Login {
    pub(crate) fn is_anonymous(&self) -> bool {
        self.user.is_empty()
    }
}

/// The value of the header `Authorization`.
#[derive(Clone)]
pub(super) enum Authorization {
    Password(Login),
    Token(String),
}

impl Authorization {
    pub(super) fn add_to(&self, request: RequestBuilder) -> RequestBuilder {
        match self {
            Self::Password(login) => request.basic_auth(&login.user, Some(&login.password)),
            Self::Token(token) => request.bearer_auth(token),
        }
    }
}

/// The value of the header `WWW-Authenticate`.
#[derive(Debug, PartialEq)]
enum Challenge {
    Basic,
    Bearer { realm: Url, service: Option<String>, scope: Option<String> },
}

/// Returns the challenge to answer among those in the headers. A token is preferred, because it needs no login.
fn choose_challenge<'a>(headers: impl IntoIterator<Item = &'a str>) -> Option<Challenge> {
    let mut chosen = None;
    for challenge in headers.into_iter().flat_map(http_auth::ChallengeParser::new).flatten() {
        if challenge.scheme.eq_ignore_ascii_case("basic") {
            chosen = Some(Challenge::Basic);
        } else if challenge.scheme.eq_ignore_ascii_case("bearer")
            && let Some(realm) = parameter(&challenge, "realm").and_then(|realm| Url::parse(&realm).ok())
        {
            return Some(Challenge::Bearer {
                realm,
                service: parameter(&challenge, "service"),
                scope: parameter(&challenge, "scope"),
            });
        }
    }
    chosen
}

fn challenge_of(response: &Response) -> Option<Challenge> {
    if response.status() != StatusCode::UNAUTHORIZED {
        return None;
    }
    choose_challenge(response.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok()))
}

fn parameter(challenge: &http_auth::ChallengeRef<'_>, name: &str) -> Option<String> {
    let (_, value) = challenge.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
    Some(value.to_unescaped())
}

impl Repository {
    /// Sends a request, and again if the registry asks for a login or a new token. Returns the last response,
    /// whatever its status.
    pub(super) fn request(&self, query: &Query) -> Result<Response, ImageError> {
        let response = self.request_from_registry(query)?;
        if self.endpoint.serves(response.url()) || self.endpoint.is_downgrade(response.url()) {
            return Ok(response);
        }
        // The registry has redirected to another one, which gets only an anonymous token of its own.
        match challenge_of(&response) {
            Some(Challenge::Bearer { realm, service, scope }) if !self.endpoint.is_downgrade(&realm) => {
                let token = self.without_login().fetch_token(realm, service.as_deref(), scope.as_deref())?;
                let redirected = Query { url: response.url().clone(), method: query.method.clone(), ..*query };
                self.http.send(&redirected, Some(&token))
            }
            _ => Ok(response),
        }
    }

    fn request_from_registry(&self, query: &Query) -> Result<Response, ImageError> {
        let known = self.authorization.lock().clone();
        if let Some(known) = &known {
            let response = self.http.send(query, Some(known))?;
            if response.status() != StatusCode::UNAUTHORIZED || !self.endpoint.serves(response.url()) {
                return Ok(response);
            }
        }
        // The challenge to an expired token is not used. There, nvcr.io names a service that refuses anonymous users,
        // and Harbor asks for a password. Both send the usual challenge to a request without a token.
        let response = self.http.send(query, None)?;
        let mut challenge = self.challenge_in(&response);
        // Some registries hide their repositories from strangers, and send a challenge only at their root.
        // Others serve public images without a challenge, and have a higher limit for a login.
        let login_may_help = match response.status().as_u16() {
            401 | 403 | 404 => true,
            429 => !self.login.is_anonymous(),
            _ => false,
        };
        if challenge.is_none() && login_may_help && self.endpoint.serves(response.url()) {
            challenge = self.challenge_in(&self.http.send(&self.root_query(), None)?);
        }
        let authorization = match challenge {
            Some(Challenge::Bearer { realm, service, .. }) => {
                self.fetch_token(realm, service.as_deref(), Some(&format!("repository:{}:pull", self.path)))?
            }
            Some(Challenge::Basic) if !self.login.is_anonymous() => Authorization::Password(self.login.clone()),
            Some(Challenge::Basic) | None => return Ok(response),
        };
        *self.authorization.lock() = Some(authorization.clone());
        self.http.send(query, Some(&authorization))
    }

    /// Checks that the registry accepts the login. The repository need not exist.
    pub(crate) fn check_login(&self) -> Result<(), ImageError> {
        // A registry whose root is open asks for a login only inside a repository.
        for query in [self.root_query(), self.manifest_query("latest")] {
            let mut response = self.http.send(&query, None)?;
            match self.challenge_in(&response) {
                Some(Challenge::Bearer { realm, service, .. }) => {
                    // A token service may refuse a scope for an unknown repository, so none is named.
                    let token = self.fetch_token(realm, service.as_deref(), None)?;
                    // Harbor issues a token for a wrong password too, but refuses that token at its root.
                    let root = self.http.send(&self.root_query(), Some(&token))?;
                    if root.status() == StatusCode::UNAUTHORIZED {
                        self.expect_success(root)?;
                    }
                    return Ok(());
                }
                Some(Challenge::Basic) => {
                    response = self.http.send(&query, Some(&Authorization::Password(self.login.clone())))?;
                }
                None => {}
            }
            if response.status() != StatusCode::NOT_FOUND {
                self.expect_success(response)?;
            }
        }
        Ok(())
    }

    fn root_query(&self) -> Query {
        Query::document(self.endpoint.url(""))
    }

    /// Returns the registry's own challenge. Another host that it redirects to must not decide who gets the password.
    fn challenge_in(&self, response: &Response) -> Option<Challenge> {
        if self.endpoint.serves(response.url()) { challenge_of(response) } else { None }
    }

    fn fetch_token(
        &self,
        mut realm: Url,
        service: Option<&str>,
        scope: Option<&str>,
    ) -> Result<Authorization, ImageError> {
        let host = host_of(&realm);
        let mut password = None;
        if !self.login.is_anonymous() {
            if self.endpoint.is_downgrade(&realm) {
                let text = format!("{} asks for the password to be sent to {host} without TLS", self.endpoint.host());
                return Err(ImageError::new(Cause::Other, text));
            }
            password = Some(Authorization::Password(self.login.clone()));
        }
        if let Some(scope) = scope {
            realm.query_pairs_mut().append_pair("scope", scope);
        }
        if let Some(service) = service {
            realm.query_pairs_mut().append_pair("service", service);
        }
        let response = self.http.send(&Query::document(realm), password.as_ref())?;
        if !response.status().is_success() {
            return Err(self.refusal(response, Responder::TokenService));
        }
        match parse_token(&self.http.read_document(response, "token", TOKEN_MAX_BYTES)?) {
            Some(token) => Ok(Authorization::Token(token)),
            None => Err(ImageError::new(Cause::Other, format!("the token service at {host} sent no token"))),
        }
    }
}

fn parse_token(body: &[u8]) -> Option<String> {
    let json: Value = serde_json::from_slice(body).ok()?;
    let mut tokens = ["token", "access_token"].into_iter().filter_map(|key| json[key].as_str());
    tokens.find(|token| !token.is_empty()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bearer(service: Option<&str>, scope: Option<&str>) -> Option<Challenge> {
        Some(Challenge::Bearer {
            realm: Url::parse("https://a/t").unwrap(),
            service: service.map(str::to_owned),
            scope: scope.map(str::to_owned),
        })
    }

    #[test]
    fn a_token_is_preferred_to_a_password() {
        let rows = [
            (
                vec![r#"Bearer realm="https://a/t",service="s",scope="repository:b:pull,push""#],
                bearer(Some("s"), Some("repository:b:pull,push")),
            ),
            (vec![r#"Basic realm="x", bearer Realm="https://a/t""#], bearer(None, None)),
            (vec![r#"Basic realm="x""#, r#"Bearer realm="https://a/t""#], bearer(None, None)),
            (vec![r#"BASIC realm="x""#], Some(Challenge::Basic)),
            (vec![r#"Bearer realm="not an address""#, "Negotiate", "\"="], None),
        ];
        for (headers, expected) in rows {
            assert_eq!(choose_challenge(headers.iter().copied()), expected, "{headers:?}");
        }
    }

    #[test]
    fn a_token_has_either_of_two_names() {
        let rows = [
            (r#"{"token": "a", "access_token": "b"}"#, Some("a")),
            (r#"{"token": "", "access_token": "b"}"#, Some("b")),
            ("[]", None),
            ("<html>", None),
        ];
        for (body, expected) in rows {
            assert_eq!(parse_token(body.as_bytes()).as_deref(), expected, "{body}");
        }
    }
}
