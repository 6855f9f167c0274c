//! Writes each scene into a folder as `NAME.json`, for the site.
//!
//! ```text
//! cargo run -p atoll-sim --features injected-bugs --example scenes -- FOLDER [NAME...]
//! ```

use std::error::Error;
use std::path::PathBuf;

use atoll_sim::scenes;

#[allow(clippy::disallowed_methods, reason = "this program is the shell around the scenes")]
fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let folder = PathBuf::from(arguments.next().ok_or("usage: scenes FOLDER [NAME...]")?);
    let names: Vec<String> = arguments.collect();
    if let Some(name) = names.iter().find(|name| scenes::ALL.iter().all(|it| it.name != *name)) {
        return Err(format!("no scene is called {name}").into());
    }
    std::fs::create_dir_all(&folder)?;
    for scene in scenes::ALL {
        if names.is_empty() || names.iter().any(|name| name == scene.name) {
            std::fs::write(folder.join(format!("{}.json", scene.name)), scene.to_json())?;
        }
    }
    Ok(())
}
