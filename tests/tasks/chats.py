"""A small chat model, and conversations in a style that it does not have yet."""

CHAT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"

_CAPITALS = {"France": "Paris", "Japan": "Tokyo", "Peru": "Lima", "Italy": "Rome", "Egypt": "Cairo", "Norway": "Oslo"}


def capital_chats(count):
    """Return records of different lengths. Some have their own system message, and some two answers."""
    records = []
    for index, (country, capital) in enumerate(list(_CAPITALS.items())[:count]):
        messages = [
            {"role": "user", "content": f"Capital of {country}?"},
            {"role": "assistant", "content": f"Arr, {capital}!"},
        ]
        if index % 3:
            messages.insert(0, {"role": "system", "content": "Be brief."})
        if index % 3 == 2:
            messages += [{"role": "user", "content": "Sure?"}, {"role": "assistant", "content": "Arr, aye!"}]
        records.append({"messages": messages})
    return records
