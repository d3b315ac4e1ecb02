//! The console's files, embedded as they are in `src/admin/console`.

const SCRIPT: &str = "text/javascript; charset=utf-8";

macro_rules! assets {
    ($($name:literal: $media_type:expr,)*) => {
        &[$(($name, $media_type, include_str!(concat!("console/", $name))),)*]
    };
}

/// Each file's name, media type and content.
const ASSETS: &[(&str, &str, &str)] = assets! {
    "index.html": "text/html; charset=utf-8",
    "console.css": "text/css; charset=utf-8",
    "icon.svg": "image/svg+xml",
    "api.js": SCRIPT,
    "browser.js": SCRIPT,
    "chart.js": SCRIPT,
    "data.js": SCRIPT,
    "document.js": SCRIPT,
    "dom.js": SCRIPT,
    "events.js": SCRIPT,
    "format.js": SCRIPT,
    "health.js": SCRIPT,
    "history.js": SCRIPT,
    "key.js": SCRIPT,
    "main.js": SCRIPT,
    "overview.js": SCRIPT,
    "ring.js": SCRIPT,
    "scan.js": SCRIPT,
    "search.js": SCRIPT,
    "tree.js": SCRIPT,
    "trends.js": SCRIPT,
};

/// The media type and content of the file at a request's path.
pub(super) fn find(path: &str) -> Option<(&'static str, &'static str)> {
    let name = if path == "/" { "index.html" } else { path.strip_prefix('/')? };
    ASSETS.iter().find(|asset| asset.0 == name).map(|&(_, media_type, text)| (media_type, text))
}
