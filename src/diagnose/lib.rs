//! `sampan why`: gathers facts about an object and names the first broken layer.
