name: Manual
description: The manual is wrong or unclear, or does not answer your question.
labels: [documentation]
body:
  - type: textarea
    id: question
    attributes:
      label: What did you want to know?
      description: Use the words that you searched for.
    validations:
      required: true
  - type: textarea
    id: pages
    attributes:
      label: Where did you look?
      description: Name the pages, and quote any sentence that is wrong or unclear.
