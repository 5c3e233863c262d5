"""The trials with which a comparison to a target tunes one worker alone, and then its leading strategies."""
