//! Tells a person's requests from those that an open tab makes by itself. Only the former keep a session from giving way
//! to a waiting job, or wake it.

use hyper::Request;
use hyper::header::UPGRADE;

use crate::headers::header_text;

/// Returns true for a page load, for a request that changes something, and when Jupyter opens or saves a file.
pub(crate) fn is_input<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    // JupyterLab stores the layout of its window every ten seconds.
    if headers.contains_key(UPGRADE) || request.uri().path().starts_with("/lab/api/workspaces") {
        return false;
    }
    // Jupyter polls folders under the same path, but asks only for a file's hash or for an entry without its content.
    let mut parameters = request.uri().query().unwrap_or_default().split('&');
    let is_about_file = request.uri().path().starts_with("/api/contents/")
        && parameters.any(|parameter| ["hash=1", "content=0"].contains(&parameter));
    is_page_load(request) || is_about_file || !request.method().is_safe()
}

pub(crate) fn is_page_load<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    match header_text(headers, "sec-fetch-mode") {
        Some(mode) => mode == "navigate",
        None => header_text(headers, "accept").is_some_and(|types| types.contains("text/html")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polls_and_reconnections_are_no_input() {
        let script = ("sec-fetch-mode", "cors");
        let rows = [
            ("GET", "/lab", ("sec-fetch-mode", "navigate"), true),
            ("GET", "/lab", ("accept", "text/html,*/*"), true),
            ("GET", "/api/kernels?17", ("accept", "*/*"), false),
            ("GET", "/api/kernels?17", script, false),
            ("GET", "/api/kernels/1/channels", ("upgrade", "websocket"), false),
            ("GET", "/api/contents/data?content=1&hash=0&17", script, false),
            ("GET", "/api/contents/a.ipynb?content=0&hash=1&17", script, true),
            ("PUT", "/lab/api/workspaces/default?17", script, false),
            ("POST", "/api/kernels/1/interrupt", script, true),
        ];
        for (method, uri, (name, value), expected) in rows {
            let request = Request::builder().method(method).uri(uri).header(name, value).body(()).unwrap();
            assert_eq!(is_input(&request), expected, "{method} {uri}");
        }
    }
}
