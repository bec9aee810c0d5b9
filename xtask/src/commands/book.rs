//! `cargo xtask book` makes a book with search of `docs/`. A controller serves the one beside its program as the
//! dashboard's Help.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use gpun_testkit::shell;

use crate::context::Context;
use crate::tool;

const MDBOOK_VERSION: &str = "0.5.4";

/// The book's entry in the package's licence notices.
pub(crate) const NOTICE: &str = "\n==========\nmdBook: the manual's scripts and styles\n\nThey are under the Mozilla Public License 2.0 \
                          (https://mozilla.org/MPL/2.0/), unless a file or the folder of fonts names another licence.\n";

/// The book's folder beside the programs.
const FOLDER: &str = "book";

pub fn run(context: &Context) -> Result<()> {
    let programs = context.binaries("dev");
    build_beside(context, &programs)?;
    println!("{}", programs.join(FOLDER).join("index.html").display());
    Ok(())
}

pub(crate) fn build_beside(context: &Context, programs: &Path) -> Result<()> {
    let mdbook = tool::install(context, "mdbook", MDBOOK_VERSION, &["--no-default-features", "--features=search"])?;
    let book = programs.join(FOLDER);
    shell::run(Command::new(mdbook).arg("build").arg(context.root.join("docs")).arg("--dest-dir").arg(&book))?;
    move_scripts_into_files(&book)
}

/// The book shares the dashboard's origin, where no script inside a page may run.
fn move_scripts_into_files(folder: &Path) -> Result<()> {
    let mut scripts = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            move_scripts_into_files(&path)?;
        } else if path.extension().is_some_and(|extension| extension == "html") {
            fs::write(&path, extract_scripts(&fs::read_to_string(&path)?, &mut scripts))?;
        }
    }
    for (number, script) in scripts.iter().enumerate() {
        fs::write(folder.join(format!("inline-{number}.js")), script)?;
    }
    Ok(())
}

/// Returns the page with references to `scripts`, to which it adds those that are new.
fn extract_scripts(mut rest: &str, scripts: &mut Vec<String>) -> String {
    let mut page = String::new();
    while let Some((before, opened)) = rest.split_once("<script>")
        && let Some((script, after)) = opened.split_once("</script>")
    {
        let number = scripts.iter().position(|known| known == script).unwrap_or(scripts.len());
        if number == scripts.len() {
            scripts.push(script.to_owned());
        }
        page += &format!("{before}<script src=\"inline-{number}.js\"></script>");
        rest = after;
    }
    page + rest
}
