//! `sampan dashboard`: one read-only page.
