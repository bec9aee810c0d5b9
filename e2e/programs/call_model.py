"""Asks the model at OPENAI_BASE_URL for a story, and prints it as it arrives, or the status of the refusal.

The arguments are the model's name and the number of retries.
"""

import sys

import openai  # type: ignore[import-not-found]

try:
    for chunk in openai.OpenAI(max_retries=int(sys.argv[2])).chat.completions.create(
        model=sys.argv[1],
        messages=[{"role": "user", "content": "Tell a long story about a lighthouse."}],
        temperature=0,
        max_tokens=120,
        stream=True,
    ):
        for choice in chunk.choices:
            print(choice.delta.content or "", end="", flush=True)
except openai.APIStatusError as error:
    print(f"status {error.status_code}, Retry-After {error.response.headers.get('retry-after')}", end="")
