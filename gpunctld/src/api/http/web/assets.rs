//! Serves the files of the pages, which are built into the program.

use std::sync::Arc;

use axum::{
    Router,
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};

use crate::api::http::{HttpState, header_text};

macro_rules! files {
    ($($kind:literal: $($name:literal)*;)*) => {
        [$($((concat!("/", $name), $kind, include_str!(concat!("../../../../web/", $name))),)*)*]
    };
}

/// Each file's path, media type and content.
const FILES: &[(&str, &str, &str)] = &files! {
    "text/html; charset=utf-8": "index.html";
    "text/css; charset=utf-8": "style.css" "uplot/uPlot.min.css";
    "image/svg+xml": "icon.svg";
    "text/javascript; charset=utf-8": "api.js" "campus.js" "chart.js" "dom.js" "files.js" "format.js" "gpus.js" "job.js"
        "jobs.js" "login.js" "machine.js" "main.js" "notebook.js" "output.js" "parts.js" "reasons.js" "stays.js"
        "submit.js" "usage.js" "uplot/uPlot.esm.js";
};

pub(super) fn routes() -> Router<Arc<HttpState>> {
    let mut router = Router::new();
    for &(path, media_type, content) in FILES {
        let tag = format!("\"{:.32}\"", blake3::hash(content.as_bytes()).to_hex());
        let serve_file = get(async move |request: HeaderMap| answer(&request, media_type, &tag, content));
        router = router.route(path.trim_end_matches("index.html"), serve_file);
    }
    router
}

/// Returns a file, unless the browser has it. A browser must ask each time, so that it sees an upgrade at once.
fn answer(request: &HeaderMap, media_type: &'static str, tag: &str, content: &'static str) -> Response {
    let headers = [(header::CONTENT_TYPE, media_type), (header::ETAG, tag), (header::CACHE_CONTROL, "no-cache")];
    // A proxy that compresses the file puts `W/` before its tag.
    if header_text(request, "if-none-match").is_some_and(|known| known.contains(tag)) {
        return (StatusCode::NOT_MODIFIED, headers).into_response();
    }
    (headers, content).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_that_another_one_names_is_served() {
        let named = FILES.iter().flat_map(|(.., text)| text.split('"'));
        let named = named.filter(|word| [".js", ".css", ".svg"].iter().any(|end| word.ends_with(end)));
        for name in named {
            assert!(FILES.iter().any(|(path, ..)| path[1..] == *name.trim_start_matches(['.', '/'])), "{name}");
        }
    }

    #[test]
    fn a_file_is_sent_unless_the_browser_has_this_version() {
        for (known, status) in [("\"new\"", 304), ("W/\"new\"", 304), ("\"old\"", 200), ("", 200)] {
            let request = HeaderMap::from_iter([(header::IF_NONE_MATCH, known.parse().unwrap())]);
            assert_eq!(answer(&request, "text/css", "\"new\"", "a {}").status(), status, "{known}");
        }
    }
}
