//! Decides which requests may pass, and rewrites the headers on their way to and from an app.

use hyper::header::{CONNECTION, COOKIE, HeaderMap, HeaderValue, ORIGIN, SET_COOKIE, UPGRADE};

/// Headers that an app does not get. They concern only one connection, or they describe proxies and could be forged.
const REMOVED_HEADERS: [&str; 9] = [
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "forwarded",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-real-ip",
    "x-scheme",
];

pub(crate) fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    // A value that is not text must not count as a missing header, which `is_foreign` lets pass.
    headers.get(name).map(|value| value.to_str().unwrap_or("?"))
}

/// Returns whether another page has made the request.
///
/// To a browser all apps are one site, so it sends the cookie with such requests too. Only a link that the user follows
/// may come from elsewhere.
pub(crate) fn is_foreign(headers: &HeaderMap, is_get: bool, origin: &str) -> bool {
    if headers.get(ORIGIN).is_some_and(|named| named != origin) {
        return true;
    }
    let is_followed_link = is_get && header_text(headers, "sec-fetch-dest") == Some("document");
    let is_from_elsewhere = !matches!(header_text(headers, "sec-fetch-site"), None | Some("same-origin" | "none"));
    is_from_elsewhere && !is_followed_link
}

/// Removes the proxy's cookie, so that no app sees it, and returns its values. There can be several, because another
/// host may have set a cookie of the same name.
pub(crate) fn take_cookie(headers: &mut HeaderMap, name: &str) -> Vec<String> {
    let all = headers
        .get_all(COOKIE)
        .iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'))
        .map(<[u8]>::trim_ascii);
    let prefix = format!("{name}=");
    let (ours, others): (Vec<_>, Vec<_>) = all.partition(|cookie| cookie.starts_with(prefix.as_bytes()));
    let ours = ours.iter().map(|cookie| String::from_utf8_lossy(&cookie[prefix.len()..]).into_owned()).collect();
    match HeaderValue::from_bytes(&others.join(&b"; "[..])) {
        Ok(rest) if !rest.is_empty() => headers.insert(COOKIE, rest),
        _ => headers.remove(COOKIE),
    };
    ours
}

/// Turns a browser's headers into those of the request to the app.
pub(crate) fn prepare_for_app(headers: &mut HeaderMap, scheme: &'static str) {
    for name in REMOVED_HEADERS {
        headers.remove(name);
    }
    // Each request has an SSH channel of its own, so the app has no reason to keep the connection open.
    let connection = if headers.contains_key(UPGRADE) { "upgrade" } else { "close" };
    headers.insert(CONNECTION, HeaderValue::from_static(connection));
    headers.insert("x-forwarded-proto", HeaderValue::from_static(scheme));
}

/// Removes `Domain` from the cookies that an app sets. With it a browser would send them to the apps of all users.
pub(crate) fn confine_cookies(headers: &mut HeaderMap) {
    let cookies: Vec<HeaderValue> = headers.get_all(SET_COOKIE).iter().cloned().collect();
    headers.remove(SET_COOKIE);
    for cookie in cookies {
        let mut parts = cookie.as_bytes().split(|byte| *byte == b';');
        let mut kept = Vec::from_iter(parts.next());
        kept.extend(parts.filter(|attribute| !attribute.trim_ascii().to_ascii_lowercase().starts_with(b"domain")));
        if let Ok(confined) = HeaderValue::from_bytes(&kept.join(&b';')) {
            headers.append(SET_COOKIE, confined);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn headers(lines: &[(&'static str, &str)]) -> HeaderMap {
        lines.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn another_page_may_only_link_to_an_app() {
        let site = "sec-fetch-site";
        let dest = "sec-fetch-dest";
        let rows: [(&[_], bool, bool); 9] = [
            (&[], true, false),
            (&[("origin", "https://a"), (site, "same-origin")], false, false),
            (&[(site, "none"), (dest, "document")], true, false),
            (&[(site, "cross-site"), (dest, "document")], true, false),
            (&[(site, "same-site"), (dest, "document")], false, true),
            (&[(site, "same-site"), (dest, "iframe")], true, true),
            (&[(site, "same-site"), (dest, "script")], true, true),
            (&[("origin", "https://b")], true, true),
            (&[("origin", "null")], false, true),
        ];
        for (lines, is_get, expected) in rows {
            assert_eq!(is_foreign(&headers(lines), is_get, "https://a"), expected, "{lines:?}");
        }
    }

    #[test]
    fn an_app_sets_cookies_only_for_itself() {
        let mut all = headers(&[("set-cookie", "a=1; Domain=apps; Path=/;\tdOMAIN = x"), ("set-cookie", "domain=2")]);
        confine_cookies(&mut all);
        assert_eq!(all, headers(&[("set-cookie", "a=1; Path=/"), ("set-cookie", "domain=2")]));
    }

    #[test]
    fn the_app_gets_only_its_own_cookies() {
        let mut all = headers(&[("cookie", "a=1; gpun=x;gpunx=2"), ("cookie", "gpun=y")]);
        assert_eq!(take_cookie(&mut all, "gpun"), ["x", "y"]);
        assert_eq!(all, headers(&[("cookie", "a=1; gpunx=2")]));
        let mut all = headers(&[("cookie", "gpun=x")]);
        assert_eq!((take_cookie(&mut all, "gpun").len(), all.len()), (1, 0));
    }
}
