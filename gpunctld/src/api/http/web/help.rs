//! Serves the manual, which is the folder `book` beside this program. It needs no login.

use std::{collections::HashMap, env, fs, io, path::Path};

use axum::{
    extract,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use tokio::sync::OnceCell;

/// Unlike the dashboard, mdBook's scripts write markup and styles. They may not call the API.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; \
                      font-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

const MEDIA_TYPES: [(&str, &str); 6] = [
    (".html", "text/html; charset=utf-8"),
    (".css", "text/css; charset=utf-8"),
    (".js", "text/javascript; charset=utf-8"),
    (".svg", "image/svg+xml"),
    (".png", "image/png"),
    (".woff2", "font/woff2"),
];

/// The contents of the files, by their paths in the book.
type Book = HashMap<String, Bytes>;

/// The book has a few MB, and is read once. So no request's path reaches the file system, and responses share its bytes.
static BOOK: OnceCell<Book> = OnceCell::const_new();

pub(super) async fn serve(extract::Path(file): extract::Path<String>) -> Response {
    let book = match BOOK.get_or_try_init(async || tokio::task::spawn_blocking(read_book).await?).await {
        Ok(book) => book,
        Err(error) => {
            let message =
                format!("cannot read the manual: {error}; the package has it, and `cargo xtask book` makes it");
            return (StatusCode::NOT_FOUND, message).into_response();
        }
    };
    let Some((content, (_, media_type))) = book.get(&file).zip(MEDIA_TYPES.iter().find(|(end, _)| file.ends_with(end)))
    else {
        return (StatusCode::NOT_FOUND, "the manual has no such page; it begins at /help/index.html").into_response();
    };
    let headers = [
        (header::CONTENT_TYPE, *media_type),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::CACHE_CONTROL, "max-age=600"),
    ];
    (headers, content.clone()).into_response()
}

fn read_book() -> io::Result<Book> {
    let mut book = Book::new();
    read_folder(&env::current_exe()?.with_file_name("book"), "", &mut book)?;
    Ok(book)
}

fn read_folder(folder: &Path, prefix: &str, book: &mut Book) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = format!("{prefix}{}", entry.file_name().display());
        if entry.file_type()?.is_dir() {
            read_folder(&entry.path(), &format!("{name}/"), book)?;
        } else {
            book.insert(name, fs::read(entry.path())?.into());
        }
    }
    Ok(())
}
