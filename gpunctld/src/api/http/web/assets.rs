//! Serves the files of the pages, which are built into the program.

use std::sync::Arc;

use axum::{Router, http::header, response::Html, routing::get};

use crate::api::http::HttpState;

const INDEX: &str = include_str!("../../../../web/index.html");

macro_rules! files {
    ($($kind:literal: $($name:literal)*;)*) => {
        [$($((concat!("/", $name), $kind, include_str!(concat!("../../../../web/", $name))),)*)*]
    };
}

/// Each file's path, media type and content.
const FILES: &[(&str, &str, &str)] = &files! {
    "text/css; charset=utf-8": "style.css" "uplot/uPlot.min.css";
    "image/svg+xml": "icon.svg";
    "text/javascript; charset=utf-8": "api.js" "campus.js" "chart.js" "dom.js" "files.js" "format.js" "gpus.js" "job.js"
        "jobs.js" "login.js" "machine.js" "main.js" "notebook.js" "output.js" "parts.js" "reasons.js" "stays.js"
        "audit.js" "desks.js" "health.js" "notices.js" "shell.js" "ssh.js" "submit.js" "usage.js" "uplot/uPlot.esm.js";
};

/// Returns the routes of the files. All but the first page are in a folder that is named after their contents, so a
/// browser never has to ask for one again, and still sees an upgrade at once.
pub(super) fn routes() -> Router<Arc<HttpState>> {
    let mut hasher = blake3::Hasher::new();
    for (_, _, content) in FILES {
        hasher.update(content.as_bytes());
    }
    let folder = format!("/assets/{:.16}", hasher.finalize().to_hex());

    let index = INDEX.replace("=\"/", &format!("=\"{folder}/"));
    let mut router = Router::new().route("/", get(async move || Html(index)));
    for &(path, media_type, content) in FILES {
        let headers = [(header::CONTENT_TYPE, media_type), (header::CACHE_CONTROL, "max-age=31536000, immutable")];
        router = router.route(&format!("{folder}{path}"), get(async move || (headers, content)));
    }
    router
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_that_another_one_names_is_served() {
        let named = FILES.iter().map(|(.., text)| *text).chain([INDEX]).flat_map(|text| text.split('"'));
        let named = named.filter(|word| [".js", ".css", ".svg"].iter().any(|end| word.ends_with(end)));
        for name in named {
            assert!(FILES.iter().any(|(path, ..)| path[1..] == *name.trim_start_matches(['.', '/'])), "{name}");
        }
    }
}
