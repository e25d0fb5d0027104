"""Steps as pods: one for each host of a step, which the controller makes and watches itself.

A host of a run is a place here, `pod0` and so on: which node has it, the scheduler says anew for each pod. A place
whose node is lost can be had again on another. What an allocation is elsewhere, the Job of the run's head is here: all
pods belong to it and go with it.

Nothing stands for a step on the head's side. A controller that takes over finds the pods by their names.
"""
