name: Feature
description: You need something that Ikada cannot do.
labels: [enhancement]
body:
  - type: textarea
    id: goal
    attributes:
      label: What are you trying to do?
      description: Describe the situation, and how you handle it today.
    validations:
      required: true
  - type: textarea
    id: proposal
    attributes:
      label: What should Ikada do?
      description: If Kuma or Kong Mesh has this feature, name it.
