name: Bug report
description: A run fails, trains wrongly, or is slower than it should be.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        If an error has a code, `relaxc explain CODE` prints its causes and remedies.
        The outputs below may contain paths and addresses. Remove the ones that you don't want to publish.
  - type: textarea
    id: problem
    attributes:
      label: What happened?
      description: Say what you expected, and whether the script works without relaxc.
    validations:
      required: true
  - type: textarea
    id: command
    attributes:
      label: Command and script
      description: Give the whole command, your spec if you have one, the hosts and their link. A short script that shows the problem helps most.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of relaxc doctor
      description: Run `relaxc doctor` in the environment in which you train. If your hosts differ, run it on each kind.
      render: text
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: The run's report
      description: Start the run with `relaxc run --report report.json -- ...`, and paste this file from the host of rank 0. Leave the field empty if the run ends without the file.
      render: json
  - type: textarea
    id: log
    attributes:
      label: Log
      description: Paste the lines that begin with `relaxc:`, and the first error with its traceback.
      render: text
