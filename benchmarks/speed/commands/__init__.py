"""Every command and public function, on a small input and on one ten times as large, beside its baseline."""
