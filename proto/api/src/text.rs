//! Text that a tenant, a node or a file has chosen.

/// Text that nobody has checked. As it is, it could clear a terminal, forge a line, or reverse what follows it.
#[derive(Clone, Copy, Debug)]
pub struct FreeText<'a>(pub &'a str);

impl FreeText<'_> {
    /// At most so many bytes of it.
    #[must_use]
    pub fn cut(self, bytes_max: usize) -> Self {
        let end = (0..=bytes_max.min(self.0.len())).rfind(|end| self.0.is_char_boundary(*end));
        FreeText(&self.0[..end.unwrap_or(0)])
    }

    /// For storing: one line that is no longer than the text, with `?` for each control character.
    pub fn to_line(self) -> String {
        self.0.replace(is_control, "?")
    }

    /// For output. Newlines and tabs stay. Other control characters become `\u001b`, which means the same in JSON.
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

/// C0, C1, and Unicode's controls of lines and of direction.
fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_control_character_gets_through() {
        let text = FreeText("ä\x1b[2J\r\n\u{9b}\u{202e}");
        assert_eq!(text.to_line(), "ä?[2J????");
        assert_eq!(text.escaped(), "ä\\u001b[2J\\u000d\n\\u009b\\u202e");
    }
}
