"""The tools around the compiler. The core never imports them; a command imports its tool when it runs."""
