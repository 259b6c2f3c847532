//! What the verbs share: the executor, holds, tasks, questions, and the steps that fill a volume.

pub(crate) mod choice;
pub(crate) mod cluster;
pub(crate) mod consent;
pub(crate) mod create;
pub(crate) mod database;
pub(crate) mod dialog;
pub(crate) mod file_backups;
pub(crate) mod heartbeat;
pub(crate) mod hold;
pub(crate) mod import;
pub(crate) mod install;
pub(crate) mod inventory;
pub(crate) mod node;
pub(crate) mod operation;
pub(crate) mod pod_security;
pub(crate) mod project_files;
pub(crate) mod reader;
pub(crate) mod replace;
pub(crate) mod replicated;
pub(crate) mod retry;
pub(crate) mod stop;
pub(crate) mod tasks;
pub(crate) mod users;
pub(crate) mod versions;
