//! Sanitizing of untrusted text that comes from a tenant, a node or a file.

/// Untrusted text. Printed unescaped, it could clear a terminal, forge a log line, or reverse the text that follows.
#[derive(Clone, Copy, Debug)]
pub struct FreeText<'a>(pub &'a str);

impl FreeText<'_> {
    /// Truncates the text to at most `bytes_max` bytes, at a character boundary.
    #[must_use]
    pub fn truncate(self, bytes_max: usize) -> Self {
        let end = (0..=bytes_max.min(self.0.len())).rfind(|end| self.0.is_char_boundary(*end));
        FreeText(&self.0[..end.unwrap_or(0)])
    }

    /// Returns the text as a single line for storage, with each control character replaced by `?`. The result is never
    /// longer than the input.
    pub fn to_line(self) -> String {
        self.0.replace(is_control, "?")
    }

    /// Escapes the text for output. Newlines and tabs are kept; other control characters become escapes like `\u001b`,
    /// which are also valid in JSON.
    pub fn escaped(self) -> String {
        let mut out = String::with_capacity(self.0.len());
        for c in self.0.chars() {
            match is_control(c) && !matches!(c, '\n' | '\t') {
                true => out.push_str(&format!("\\u{:04x}", u32::from(c))),
                false => out.push(c),
            }
        }
        out
    }
}

/// Returns true for C0 and C1 control characters, Unicode line and paragraph separators, and bidirectional controls.
fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_filtered_out() {
        let text = FreeText("ä\x1b[2J\r\n\u{9b}\u{202e}");
        assert_eq!(text.to_line(), "ä?[2J????");
        assert_eq!(text.escaped(), "ä\\u001b[2J\\u000d\n\\u009b\\u202e");
    }
}
