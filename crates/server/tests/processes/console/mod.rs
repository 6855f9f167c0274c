//! The console: its API, and its page in headless Chromium.

pub(crate) mod api;
mod browser;
mod login;
mod outage;
mod page;
mod streams;
mod timeline;
mod usage;
